//go:build unix

// Finds a range of free ports for `posthorn dev`.

package posthorntest

import (
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"strconv"
	"testing"
)

// All ranges are below the ports that the system gives to outgoing connections.
const (
	firstPort  = 20000
	rangeCount = 120
	rangeSize  = 100
)

// reservePorts returns a base port. It holds the last port of the range, so that tests in other processes skip it.
func reservePorts(t testing.TB, nodes int) (int, error) {
	for _, index := range rand.Perm(rangeCount) {
		base := firstPort + index*rangeSize
		lock, err := net.Listen("tcp", loopback(base+rangeSize-1))
		if err != nil {
			continue
		}
		if areFree(base, min(10*nodes, rangeSize-1)) {
			t.Cleanup(func() { _ = lock.Close() })
			return base, nil
		}
		_ = lock.Close()
	}
	return 0, errors.New("found no range of free ports between 20000 and 32000")
}

func areFree(base, count int) bool {
	isFree := func(socket io.Closer, err error) bool { return err == nil && socket.Close() == nil }
	for port := base; port < base+count; port++ {
		if !isFree(net.Listen("tcp", loopback(port))) || !isFree(net.ListenPacket("udp", loopback(port))) {
			return false
		}
	}
	return true
}

func loopback(port int) string { return "127.0.0.1:" + strconv.Itoa(port) }
