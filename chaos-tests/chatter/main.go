// Chatter runs plain WebSocket clients and their gRPC backend, and accounts for every message while
// others restart the nodes. It uses none of Posthorn's libraries, only the generated stubs.
// The step `messages` of deploy/try-kubernetes runs it in a pod.
//
// It answers these requests at its control address:
//
//	/connected  200 if all clients are connected
//	/figures    the progress so far, in lines `NAME NUMBER`
//	/end        closes the clients, and returns the report. Its last line is `passed` or `failed`
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"log"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// How long the end waits for the last replies, and then for the last $disconnect calls.
const patience = 40 * time.Second

func main() {
	count := flag.Int("clients", 2000, "number of clients")
	edge := flag.String("edge", "", "wss:// URL of the stage")
	api := flag.String("api", "", "gRPC target of the nodes")
	listen := flag.String("listen", "127.0.0.1:8000", "address of the backend")
	control := flag.String("control", "127.0.0.1:8001", "address for reports")
	secrets := flag.String("secrets", ".", "folder with ca.crt, tls.crt, tls.key, token and login.key")
	flag.Parse()
	if *edge == "" || *api == "" {
		log.Fatal("-edge and -api are required")
	}
	read := func(name string) []byte { return must(os.ReadFile(filepath.Join(*secrets, name))) }
	authority := x509.NewCertPool()
	if !authority.AppendCertsFromPEM(read("ca.crt")) {
		log.Fatal("ca.crt has no certificate")
	}

	records := newLedger()
	server := newBackend(records, *api, authority, strings.TrimSpace(string(read("token"))))
	go server.serve(*listen, must(tls.X509KeyPair(read("tls.crt"), read("tls.key"))), authority)
	clients := newCrowd(records, *edge, authority, strings.TrimSpace(string(read("login.key"))))
	running, stop := context.WithCancel(context.Background())
	clients.start(running, *count)

	http.HandleFunc("/connected", func(w http.ResponseWriter, _ *http.Request) {
		connected := int(clients.connected.Load())
		if connected != *count {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
		fmt.Fprintf(w, "%d of %d clients are connected\n", connected, *count)
	})
	http.HandleFunc("/figures", func(w http.ResponseWriter, _ *http.Request) {
		seen := records.check()
		fmt.Fprintf(w, "sent %d\nanswered %d\ncrossed %d\ndrained %d\n",
			seen.sent, len(seen.latencies), seen.crossed, seen.drained)
	})
	http.HandleFunc("/end", func(w http.ResponseWriter, _ *http.Request) {
		stop()
		clients.running.Wait()
		await(func() bool { return records.check().faults[noDisconnect] == 0 })
		fmt.Fprint(w, records.check())
	})
	log.Fatal(http.ListenAndServe(*control, nil))
}

// await gives up silently, because the report shows what is still missing.
func await(isDone func() bool) {
	for began := time.Now(); !isDone() && time.Since(began) < patience; {
		time.Sleep(500 * time.Millisecond)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
