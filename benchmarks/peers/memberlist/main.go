// Measures the bytes and CPU time of one memberlist push/pull between two nodes that know every endpoint of a snapshot.
//
// memberlist has no digests. A push/pull sends the full state in both directions, every few minutes. The nodes are real
// memberlist instances on its in-memory network, and carry their published values as node metadata.
// Prints {"default": {"bytes": ..., "cpu_us": ...}}.
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"runtime"
	"sort"
	"strings"
	"syscall"
	"time"

	"github.com/hashicorp/memberlist"
)

const repeats, exchanges = 5, 50

type state struct {
	A struct {
		View []struct {
			Values []struct{ Key, Value string }
		}
	}
}

// transport counts the bytes of the streams that its node opens.
type transport struct {
	*memberlist.MockTransport
	bytes *int
}

func (t transport) DialAddressTimeout(to memberlist.Address, timeout time.Duration) (net.Conn, error) {
	conn, err := t.MockTransport.DialAddressTimeout(to, timeout)
	return countingConn{conn, t.bytes}, err
}

type countingConn struct {
	net.Conn
	bytes *int
}

func (c countingConn) Read(data []byte) (int, error) {
	n, err := c.Conn.Read(data)
	*c.bytes += n
	return n, err
}

func (c countingConn) Write(data []byte) (int, error) {
	*c.bytes += len(data)
	return c.Conn.Write(data)
}

type delegate string

func (d delegate) NodeMeta(int) []byte           { return []byte(d) }
func (delegate) NotifyMsg([]byte)                {}
func (delegate) GetBroadcasts(int, int) [][]byte { return nil }
func (delegate) LocalState(bool) []byte          { return nil }
func (delegate) MergeRemoteState([]byte, bool)   {}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// cpuMicroseconds returns the CPU time that this process has used.
func cpuMicroseconds() float64 {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return float64(usage.Utime.Nano()+usage.Stime.Nano()) / 1e3
}

func main() {
	runtime.GOMAXPROCS(1)
	data, err := os.ReadFile(os.Args[1])
	check(err)
	var input state
	check(json.Unmarshal(data, &input))

	network, bytes := &memberlist.MockNetwork{}, 0
	var first, last *memberlist.Memberlist
	join := func() {
		_, err := last.Join([]string{"node-0000/127.0.0.1:1"})
		check(err)
		for range 10 {
			runtime.Gosched() // Let the other node process the state that it received.
		}
	}
	for number, row := range input.A.View {
		var meta strings.Builder
		for _, value := range row.Values {
			fmt.Fprintf(&meta, "%s=%s\n", value.Key, value.Value)
		}
		config := memberlist.DefaultLANConfig()
		config.Name = fmt.Sprintf("node-%04d", number)
		config.Transport = transport{network.NewTransport(config.Name), &bytes}
		config.Delegate = delegate(meta.String())
		config.ProbeInterval, config.GossipInterval, config.PushPullInterval = 0, 0, 0 // Disable background traffic.
		config.LogOutput = io.Discard
		if number > 1 {
			check(last.Shutdown()) // The first node keeps it in its member list.
		}
		last, err = memberlist.Create(config)
		check(err)
		if number == 0 {
			first = last
		} else {
			join()
		}
	}
	var cpuTimes []float64
	for range repeats {
		start := cpuMicroseconds()
		for range exchanges {
			bytes = 0
			join()
		}
		cpuTimes = append(cpuTimes, (cpuMicroseconds()-start)/exchanges)
	}
	if first.NumMembers() != len(input.A.View) || last.NumMembers() != len(input.A.View) {
		log.Fatal("the nodes did not learn of every endpoint in the snapshot")
	}
	sort.Float64s(cpuTimes)
	fmt.Printf(`{"default": {"bytes": %d, "cpu_us": %.1f}}`+"\n", bytes, cpuTimes[repeats/2])
}
