// Traffic plays the clients and the backend of one cluster for the production rows of posthorn-load.
//
// It exchanges lines of JSON with that program:
//
//  1. It prints the URL of its backend.
//  2. It reads a target, connects the clients, and prints their number.
//  3. It reads jobs until its input ends, and prints the number of operations of each.
//
// An operation ends when the caller has its response and the client has its message. Any failure ends the program.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"io"
	"log"
	"os"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// How long connecting, or the last operations of a job, may take.
const patience = time.Minute

type target struct {
	// "posthorn", "centrifugo" or "nats".
	Protocol string
	// The addresses of the node that the backend calls. NATS has only API.
	API, GRPC string
	// The addresses of the other nodes, for clients.
	Edges []string
	// The backend's token, API key and secret access key.
	Secret string
	// One JSON Web Token for each client.
	Tokens []string

	tls *tls.Config
}

type job struct {
	// "unary", "jwt", "http", "stream" or "request".
	Call  string
	Bytes int
	// The number of clients that get messages.
	Clients int
	// Each worker sends a burst of messages, and waits until all have arrived.
	Workers, Burst int
	Milliseconds   int
}

type server interface {
	connect(number int) *client
	// receive returns the next message that is not a ping. It is valid until the next call.
	receive(*client) []byte
	// sender returns the function with which one worker sends a burst and awaits the responses.
	// Its streams end with the context.
	sender(ctx context.Context, call string) func([]message)
}

type message struct {
	client  *client
	payload []byte
}

func main() {
	authority := flag.String("authority", "", "the certificate of the servers' CA")
	certificate := flag.String("certificate", "", "the backend's certificate")
	key := flag.String("key", "", "the backend's private key")
	flag.Parse()
	log.SetPrefix("traffic: ")
	// Leaves more CPU time to the servers.
	debug.SetGCPercent(400)
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)

	backend := startBackend(must(tls.LoadX509KeyPair(*certificate, *key)))
	check(output.Encode(backend.url))

	target := target{tls: &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "localhost"}}
	target.tls.RootCAs.AppendCertsFromPEM(must(os.ReadFile(*authority)))
	check(input.Decode(&target))
	server := target.server(backend)
	clients := connectAll(server, len(target.Tokens))
	check(output.Encode(len(clients)))

	for {
		var job job
		err := input.Decode(&job)
		if err == io.EOF {
			return
		}
		check(err)
		document := newDocument(job.Bytes)
		backend.reply.Store(document)
		check(output.Encode(job.run(server, clients[:job.Clients], document)))
	}
}

func (t target) server(backend *backend) server {
	switch t.Protocol {
	case "centrifugo":
		return centrifugo{newCaller(t)}
	case "nats":
		return newNATS(t)
	default:
		return posthorn{newCaller(t), backend.token()}
	}
}

// run gives each worker its own clients. A client has several messages in flight only if a burst is
// longer than its worker's list of clients.
func (j job) run(server server, clients []*client, document *document) int64 {
	duration := time.Duration(j.Milliseconds) * time.Millisecond
	defer failAfter(duration+patience, "a response or a message did not arrive").Stop()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	end := time.Now().Add(duration)
	var operations atomic.Int64
	var workers sync.WaitGroup
	for own := range slices.Chunk(clients, len(clients)/j.Workers) {
		send := server.sender(ctx, j.Call)
		workers.Go(func() {
			burst := make([]message, j.Burst)
			for sent := 0; sent == 0 || time.Now().Before(end); sent += len(burst) {
				for place := range burst {
					client := own[(sent+place)%len(own)]
					burst[place] = message{client, document.next(burst[place].payload)}
					client.expected <- burst[place].payload
				}
				send(burst)
				for _, message := range burst {
					<-message.client.arrived
				}
				operations.Add(int64(len(burst)))
			}
		})
	}
	workers.Wait()
	return operations.Load()
}

// each makes one call for each message of a burst.
func each(call func(message)) func([]message) {
	return func(burst []message) {
		for _, message := range burst {
			call(message)
		}
	}
}

func failAfter(limit time.Duration, reason string) *time.Timer {
	return time.AfterFunc(limit, func() { log.Fatal(reason) })
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
