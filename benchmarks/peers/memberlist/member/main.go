// Runs one memberlist member as a process: member LISTEN [SEED].
//
// It prints events in the same format as benchmarks/peers/python/member.py.
package main

import (
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"strconv"
	"time"

	"github.com/hashicorp/memberlist"
)

type events string

func (e events) report(status string, node *memberlist.Node) {
	now := float64(time.Now().UnixMicro()) / 1e6
	os.Stdout.WriteString(fmt.Sprintf("%.6f %s %s %s\n", now, string(e), status, node.Name))
}

func (e events) NotifyJoin(node *memberlist.Node)  { e.report("up", node) }
func (e events) NotifyLeave(node *memberlist.Node) { e.report("down", node) }
func (e events) NotifyUpdate(*memberlist.Node)     {}

func main() {
	listen, seeds := os.Args[1], os.Args[2:]
	host, port, err := net.SplitHostPort(listen)
	if err != nil {
		log.Fatal(err)
	}
	config := memberlist.DefaultLANConfig()
	config.Name, config.BindAddr = listen, host
	config.BindPort, _ = strconv.Atoi(port)
	config.AdvertisePort = config.BindPort
	config.Events = events(listen)
	config.LogOutput = io.Discard
	list, err := memberlist.Create(config)
	if err != nil {
		log.Fatal(err)
	}
	for len(seeds) > 0 {
		if reached, _ := list.Join(seeds); reached > 0 {
			break
		}
		time.Sleep(200 * time.Millisecond)
	}
	select {}
}
