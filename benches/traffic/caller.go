package main

import (
	"bytes"
	"context"
	"io"
	"log"
	"net/http"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
)

// A caller has one gRPC connection, and one HTTP/1.1 connection for each call in flight.
type caller struct {
	target
	channel *grpc.ClientConn
	pool    *http.Transport
}

func newCaller(t target) caller {
	channel := must(grpc.NewClient(t.GRPC, grpc.WithTransportCredentials(credentials.NewTLS(t.tls)), grpc.WithNoProxy()))
	return caller{t, channel, &http.Transport{TLSClientConfig: t.tls, MaxIdleConnsPerHost: len(t.Tokens)}}
}

func (c caller) post(path string, header http.Header, body []byte) {
	request := must(http.NewRequest(http.MethodPost, "https://"+c.API+path, bytes.NewReader(body)))
	request.Header = header
	response := must(c.pool.RoundTrip(request))
	defer response.Body.Close()
	if text := must(io.ReadAll(response.Body)); response.StatusCode != http.StatusOK {
		log.Fatalf("POST %s: %s: %s", path, response.Status, text)
	}
}

func authorized(ctx context.Context, credential string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "authorization", credential)
}
