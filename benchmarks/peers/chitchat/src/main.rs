//! Measures the bytes and CPU time of one chitchat exchange (Syn, SynAck, Ack) between the two nodes of a snapshot.
//!
//! Both nodes are real chitchat servers on its in-memory transport, in one thread. Keys and values are loaded through
//! the public API. There is no API for heartbeats, so they are injected with a handcrafted SYN. Prints
//! {"bytes": ..., "cpu_us": ...} for protocol versions V1 (compressed) and V0.

use std::net::SocketAddr;
use std::time::Duration;

use chitchat::transport::{ChannelTransport, Socket, Transport, UdpSocket};
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, DeletionStatus, FailureDetectorConfig, ProtocolVersion,
    Serializable, VersionedValue, spawn_chitchat,
};
use serde_json::{Value, json};

const EXCHANGES: u64 = 300;
const ONE_DAY: Duration = Duration::from_secs(86_400);

fn cpu_us() -> f64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is valid for the call.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
}

fn get_u64(row: &Value, key: &str) -> u64 {
    row[key].as_u64().unwrap()
}

fn get_string(row: &Value, key: &str) -> String {
    row[key].as_str().unwrap().to_string()
}

fn rows(side: &Value) -> &Vec<Value> {
    side["view"].as_array().unwrap()
}

/// Returns typical chitchat identities: a short name, the generation in epoch seconds, and the address.
fn build_ids(side: &Value) -> Vec<ChitchatId> {
    let address = |row| get_string(row, "endpoint").parse::<SocketAddr>().unwrap();
    let id = |(index, row)| ChitchatId::new(format!("node-{index:04}"), get_u64(row, "generation"), address(row));
    rows(side).iter().enumerate().map(id).collect()
}

/// Yields until both servers, which run on this thread, are idle again.
async fn let_servers_run() {
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
}

/// Starts a node and loads the values of every endpoint into it.
async fn start(
    side: &Value, ids: &[ChitchatId], network: &ChannelTransport, version: ProtocolVersion,
) -> anyhow::Result<ChitchatHandle> {
    let local_index = rows(side).iter().position(|row| row["endpoint"] == side["endpoint"]).unwrap();
    let pairs = |row: &Value| -> Vec<(String, u64, String)> {
        let values = row["values"].as_array().unwrap();
        values.iter().map(|v| (get_string(v, "key"), get_u64(v, "version"), get_string(v, "value"))).collect()
    };
    let config = ChitchatConfig {
        chitchat_id: ids[local_index].clone(),
        cluster_id: "simulation".to_string(),
        gossip_interval: ONE_DAY, // Gossip only when triggered explicitly.
        listen_addr: ids[local_index].gossip_advertise_addr,
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig::default(),
        marked_for_deletion_grace_period: ONE_DAY,
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: version,
    };
    let initial = pairs(&rows(side)[local_index]).into_iter().map(|(key, _, value)| (key, value)).collect();
    let handle = spawn_chitchat(config, initial, network).await?;
    tokio::time::sleep(Duration::from_millis(20)).await;
    let_servers_run().await; // Let the first round run while the node has no peers.
    let chitchat = handle.chitchat();
    let mut chitchat = chitchat.lock().await;
    chitchat.self_node_state().set_max_version(get_u64(&rows(side)[local_index], "states_version"));
    for (index, row) in rows(side).iter().enumerate().filter(|(index, _)| *index != local_index) {
        let values = pairs(row).into_iter().map(|(key, version, value)| {
            (key, VersionedValue { value, version, status: DeletionStatus::Set })
        });
        chitchat.reset_node_state_if_update(&ids[index], values, get_u64(row, "states_version"), 0);
    }
    Ok(handle)
}

/// Sends a node the heartbeats from its view in the snapshot, each increased by `offset`.
async fn inject_heartbeats(
    injector: &mut Box<dyn Socket>, side: &Value, ids: &[ChitchatId], offset: u64,
) -> anyhow::Result<()> {
    let mut syn = Vec::new();
    45_139u16.serialize(&mut syn); // magic number
    0u8.serialize(&mut syn); // V0
    0u8.serialize(&mut syn); // Syn
    (ids.len() as u16).serialize(&mut syn);
    for (row, id) in rows(side).iter().zip(ids) {
        id.serialize(&mut syn);
        (get_u64(row, "heartbeat") + offset).serialize(&mut syn);
        0u64.serialize(&mut syn); // last_gc_version
        get_u64(row, "states_version").serialize(&mut syn);
    }
    "simulation".to_string().serialize(&mut syn);
    // The only way to decode bytes into a message is through chitchat's own UDP socket.
    let mut reader = UdpSocket::open("127.0.0.1:0".parse()?).await?;
    std::net::UdpSocket::bind("127.0.0.1:0")?.send_to(&syn, reader.local_addr()?)?;
    injector.send(get_string(side, "endpoint").parse()?, reader.recv().await?.envelope).await?;
    injector.recv().await?; // The node replies once it has applied the heartbeats.
    Ok(())
}

async fn measure(state: &Value, version: ProtocolVersion) -> anyhow::Result<Value> {
    let network = ChannelTransport::default();
    let mut injector = network.open("192.0.2.1:1".parse()?).await?;
    let ids = build_ids(&state["a"]);
    let a = start(&state["a"], &ids, &network, version).await?;
    let b = start(&state["b"], &ids, &network, version).await?;
    let (mut cpu_times, mut bytes) = (Vec::new(), 0);
    for exchange in 1..=EXCHANGES {
        for side in [&state["a"], &state["b"]] {
            inject_heartbeats(&mut injector, side, &ids, exchange * 1_000).await?;
        }
        let (before, start_time) = (network.statistics(), cpu_us());
        a.gossip(b.chitchat_id().gossip_advertise_addr)?;
        while network.statistics().num_messages_total < before.num_messages_total + 3 {
            tokio::task::yield_now().await;
        }
        let_servers_run().await; // Include the handling of the last message.
        cpu_times.push(cpu_us() - start_time);
        bytes = network.statistics().num_bytes_total - before.num_bytes_total;
    }
    cpu_times.sort_by(f64::total_cmp);
    Ok(json!({"bytes": bytes, "cpu_us": cpu_times[cpu_times.len() / 2]}))
}

async fn run() -> anyhow::Result<()> {
    let path = std::env::args().nth(1).expect("usage: peer STATE.json");
    let state: Value = serde_json::from_reader(std::fs::File::open(path)?)?;
    let v1 = measure(&state, ProtocolVersion::V1).await?;
    let v0 = measure(&state, ProtocolVersion::V0).await?;
    println!("{}", json!({"V1, zstd": v1, "V0": v0}));
    Ok(())
}

fn main() -> anyhow::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run())
}
