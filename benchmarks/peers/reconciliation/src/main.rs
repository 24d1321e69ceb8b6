//! Measures the bytes that published crates need to find the difference between two sets of rows. The input is two
//! files with 32 bytes per row (token, version, digest). Prints {"riblt": ..., "negentropy": ...}.
//!
//! For riblt, a symbol consists of the token and the version. The crate has no wire format, so a coded symbol counts as
//! 16 bytes, plus 8 for its hash, plus its count as a varint. Each batch adds an eighth of the symbols sent so far.
//!
//! For negentropy, both directions are counted. An id is the entire row, and ids are ordered by the version's timestamp.

use negentropy::{Id, Negentropy, NegentropyStorageVector};
use riblt::{CodedSymbol, RatelessIBLT, Symbol, UnmanagedRatelessIBLT};

type Row = [u8; 32];

fn read(path: &str) -> Vec<Row> {
    let data = std::fs::read(path).unwrap();
    data.chunks_exact(32).map(|row| row.try_into().unwrap()).collect()
}

fn build_storage(rows: &[Row]) -> NegentropyStorageVector {
    let mut storage = NegentropyStorageVector::with_capacity(rows.len());
    for row in rows {
        let version = u64::from_be_bytes(row[8..16].try_into().unwrap());
        storage.insert((version >> 16) / 1000, Id::from_byte_array(*row)).unwrap();
    }
    storage.seal().unwrap();
    storage
}

fn negentropy(ours: &[Row], theirs: &[Row]) -> usize {
    let (left, right) = (build_storage(ours), build_storage(theirs));
    let mut client = Negentropy::borrowed(&left, 0).unwrap();
    let mut server = Negentropy::borrowed(&right, 0).unwrap();
    let (mut have, mut need, mut bytes) = (Vec::new(), Vec::new(), 0);
    let mut query = Some(client.initiate().unwrap());
    while let Some(request) = query {
        let response = server.reconcile(&request).unwrap();
        bytes += request.len() + response.len();
        query = client.reconcile_with_ids(&response, &mut have, &mut need).unwrap();
    }
    bytes
}

#[derive(Clone, Debug, PartialEq)]
struct Item([u8; 16]);

impl Symbol for Item {
    const BYTE_ARRAY_LENGTH: usize = 16;

    fn encode_to_bytes(&self) -> Vec<u8> {
        self.0.to_vec()
    }

    fn decode_from_bytes(bytes: &Vec<u8>) -> Self {
        Item(bytes[..16].try_into().unwrap())
    }
}

fn symbol_bytes(symbol: &CodedSymbol<Item>) -> usize {
    let zigzag = ((symbol.count << 1) ^ (symbol.count >> 63)) as u64;
    16 + 8 + (64 - (zigzag | 1).leading_zeros() as usize).div_ceil(7)
}

fn riblt(ours: &[Row], theirs: &[Row]) -> usize {
    let items = |rows: &[Row]| rows.iter().map(|row| Item(row[..16].try_into().unwrap())).collect::<Vec<_>>();
    let (mut left, mut right) = (RatelessIBLT::new(items(ours)), RatelessIBLT::new(items(theirs)));
    let mut symbols = 0;
    loop {
        symbols += 16.max(symbols / 8);
        left.extend_coded_symbols(symbols - 1);
        right.extend_coded_symbols(symbols - 1);
        let mut block = UnmanagedRatelessIBLT::<Item>::new();
        for (one, other) in left.coded_symbols[..symbols].iter().zip(&right.coded_symbols) {
            block.add_coded_symbol(&one.collapse(other));
        }
        block.peel_all_symbols();
        if block.is_empty() {
            return right.coded_symbols[..symbols].iter().map(symbol_bytes).sum();
        }
    }
}

fn main() {
    let files: Vec<String> = std::env::args().skip(1).collect();
    let (ours, theirs) = (read(&files[0]), read(&files[1]));
    println!(r#"{{"riblt": {}, "negentropy": {}}}"#, riblt(&ours, &theirs), negentropy(&ours, &theirs));
}
