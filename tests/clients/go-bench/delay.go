package main

import (
	"bufio"
	"bytes"
	"fmt"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"time"
)

// chunksMax bounds the reads in flight in one direction of a connection, to at most 64 MiB.
const chunksMax = 1024

// A link forwards TCP connections, and delays each direction by half of its round trip.
type link struct {
	roundTrip atomic.Int64
}

// runDelay implements `go-bench delay LISTEN_PORT:TARGET_PORT...`, which forwards between loopback
// ports until its input ends. Each line of the input sets the round trip, such as "2ms".
func runDelay(routes []string) error {
	var l link
	for _, route := range routes {
		source, target, found := strings.Cut(route, ":")
		if !found {
			return fmt.Errorf("%q is not LISTEN_PORT:TARGET_PORT", route)
		}
		listener, err := net.Listen("tcp", "127.0.0.1:"+source)
		if err != nil {
			return err
		}
		go l.serve(listener, "127.0.0.1:"+target)
	}

	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		roundTrip, err := time.ParseDuration(lines.Text())
		if err != nil {
			return err
		}
		l.roundTrip.Store(int64(roundTrip))
	}
	return lines.Err()
}

func (l *link) serve(listener net.Listener, target string) {
	for {
		client, err := listener.Accept()
		if err != nil {
			panic(err)
		}
		server, err := net.Dial("tcp", target)
		if err != nil {
			client.Close()
			continue
		}
		go l.forward(client, server)
		go l.forward(server, client)
	}
}

func (l *link) forward(source, target net.Conn) {
	type chunk struct {
		due  time.Time
		data []byte
	}
	queue := make(chan chunk, chunksMax)
	go func() {
		defer close(queue)
		buffer := make([]byte, 64<<10)
		for {
			n, err := source.Read(buffer)
			if err != nil {
				return
			}
			queue <- chunk{time.Now().Add(time.Duration(l.roundTrip.Load() / 2)), bytes.Clone(buffer[:n])}
		}
	}()

	defer target.Close()
	for next := range queue {
		time.Sleep(time.Until(next.due))
		if _, err := target.Write(next.data); err != nil {
			source.Close() // This ends the reader, and with it the queue.
		}
	}
}
