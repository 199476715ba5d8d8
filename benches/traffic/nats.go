package main

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"log"
	"net"
	"strings"
	"time"

	"github.com/gorilla/websocket"
)

type nats struct {
	target
	// All workers share it. Each write has whole commands.
	publisher *tls.Conn
}

func newNATS(t target) nats {
	socket := must(net.Dial("tcp", t.API))
	// The server sends INFO before the TLS handshake.
	must(bufio.NewReader(socket).ReadString('\n'))
	n := nats{t, tls.Client(socket, t.tls)}
	must(n.publisher.Write(n.hello()))
	go func() {
		for reader := bufio.NewReader(n.publisher); ; {
			if line := must(reader.ReadString('\n')); line == "PING\r\n" {
				must(n.publisher.Write([]byte("PONG\r\n")))
			} else if strings.HasPrefix(line, "-ERR") {
				log.Fatal("NATS rejected the publisher: ", line)
			}
		}
	}()
	return n
}

func (n nats) hello() []byte {
	return fmt.Appendf(nil, `CONNECT {"verbose":false,"pedantic":false,"auth_token":%q}`+"\r\n", n.Secret)
}

// connect returns once the publisher's node knows the subscription. Until then, that node drops messages.
func (n nats) connect(number int) *client {
	client := n.dial(number, "/", nil)
	client.name = fmt.Sprint("user-", number)
	client.write(websocket.BinaryMessage, fmt.Appendf(n.hello(), "SUB %s 1\r\n", client.name))
	arrived := make(chan []byte)
	go func() { arrived <- n.receive(client) }()
	for isKnown := false; !isKnown; {
		select {
		case <-arrived:
			isKnown = true
		case <-time.After(10 * time.Millisecond):
			must(n.publisher.Write(appendPublish(nil, message{client, []byte("probe")})))
		}
	}
	must(n.publisher.Write(appendPublish(nil, message{client, []byte("last")})))
	for string(n.receive(client)) != "last" {
	}
	return client
}

// receive relies on payloads without line breaks. A line may span WebSocket messages.
func (nats) receive(client *client) []byte {
	for {
		for bytes.IndexByte(client.received.Bytes(), '\n') < 0 {
			client.fill()
		}
		line := bytes.TrimSpace(client.line())
		switch verb, _, _ := bytes.Cut(line, []byte(" ")); string(verb) {
		case "INFO", "MSG":
		case "PING":
			client.write(websocket.BinaryMessage, []byte("PONG\r\n"))
		default:
			return line
		}
	}
}

func (n nats) sender(context.Context, string) func([]message) {
	var commands []byte
	return func(burst []message) {
		commands = commands[:0]
		for _, m := range burst {
			commands = appendPublish(commands, m)
		}
		must(n.publisher.Write(commands))
	}
}

func appendPublish(commands []byte, m message) []byte {
	return fmt.Appendf(commands, "PUB %s %d\r\n%s\r\n", m.client.name, len(m.payload), m.payload)
}
