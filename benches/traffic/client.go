package main

import (
	"bytes"
	"log"
	"net/http"
	"sync"

	"github.com/gorilla/websocket"
)

const (
	handshakesAtOnce = 16
	// The most messages that a job can have in flight to one client.
	inFlightMax = 32
)

type client struct {
	// Its connection ID, channel or subject.
	name string
	// The payloads that are in flight to it, in order.
	expected chan []byte
	arrived  chan struct{}

	socket   *websocket.Conn
	received bytes.Buffer
	writing  sync.Mutex
}

func connectAll(server server, count int) []*client {
	defer failAfter(patience, "the clients could not connect in time").Stop()
	clients := make([]*client, count)
	var dialers sync.WaitGroup
	for first := range handshakesAtOnce {
		dialers.Go(func() {
			for number := first; number < count; number += handshakesAtOnce {
				clients[number] = server.connect(number)
				go clients[number].verify(server)
			}
		})
	}
	dialers.Wait()
	return clients
}

func (t target) dial(number int, path string, header http.Header) *client {
	// The buffer holds any request, so that it is one frame.
	dialer := websocket.Dialer{TLSClientConfig: t.tls, WriteBufferSize: 40 << 10}
	socket, _, err := dialer.Dial("wss://"+t.Edges[number%len(t.Edges)]+path, header)
	check(err)
	return &client{socket: socket, expected: make(chan []byte, inFlightMax), arrived: make(chan struct{}, inFlightMax)}
}

// verify ends the program if a message is changed, repeated, out of order, or meant for another client.
func (c *client) verify(server server) {
	for {
		message := server.receive(c)
		if len(c.expected) == 0 || !bytes.Contains(message, <-c.expected) {
			log.Fatalf("client %s received an unexpected message: %.200s", c.name, message)
		}
		c.arrived <- struct{}{}
	}
}

// fill appends the next WebSocket message to the received bytes.
func (c *client) fill() {
	_, reader, err := c.socket.NextReader()
	check(err)
	must(c.received.ReadFrom(reader))
}

// line takes the received bytes up to a line break, or all of them. It waits if there are none.
func (c *client) line() []byte {
	if c.received.Len() == 0 {
		c.fill()
	}
	line, _, _ := bytes.Cut(c.received.Bytes(), []byte("\n"))
	c.received.Next(len(line) + 1)
	return line
}

func (c *client) write(kind int, message []byte) {
	c.writing.Lock()
	defer c.writing.Unlock()
	check(c.socket.WriteMessage(kind, message))
}
