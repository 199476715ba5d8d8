// A backend that works on each message for a while, and replies by PostToConnection before it
// returns. It retries as docs/grpc.md says.

package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "posthorn/posthornv1"
)

const (
	work           = 200 * time.Millisecond
	attemptTimeout = 2 * time.Second
	retryPauseMax  = 500 * time.Millisecond
	retryingMax    = 30 * time.Second
	// Without a fixed window, grpc-go measures the bandwidth with a Ping for nearly each call.
	windowBytes = 1 << 20
	// Goroutines that keep their stacks between calls. Further calls get new ones.
	workers = 512
)

type backend struct {
	pb.UnimplementedIntegrationServiceServer
	ledger *ledger
	nodes  pb.ConnectionServiceClient
	token  string
}

func newBackend(records *ledger, target string, authority *x509.CertPool, token string) *backend {
	channel := must(grpc.NewClient(target,
		grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{RootCAs: authority})),
		grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithDisableServiceConfig(),
		grpc.WithDefaultServiceConfig(`{"loadBalancingConfig":[{"round_robin":{}}]}`)))
	return &backend{ledger: records, nodes: pb.NewConnectionServiceClient(channel), token: token}
}

func (b *backend) serve(address string, certificate tls.Certificate, authority *x509.CertPool) {
	security := grpc.Creds(credentials.NewTLS(&tls.Config{
		Certificates: []tls.Certificate{certificate},
		ClientAuth:   tls.RequireAndVerifyClientCert,
		ClientCAs:    authority,
	}))
	server := grpc.NewServer(security,
		grpc.StaticConnWindowSize(windowBytes), grpc.NumStreamWorkers(workers))
	pb.RegisterIntegrationServiceServer(server, b)
	log.Fatal(server.Serve(must(net.Listen("tcp", address))))
}

func (b *backend) HandleEvent(
	ctx context.Context, event *pb.HandleEventRequest,
) (*pb.HandleEventResponse, error) {
	record := b.connectionOf(event)
	switch {
	case record == nil && event.GetDisconnect() != nil:
		// A node that got no answer to $connect cannot know that the call never arrived.
	case record == nil:
		return nil, status.Error(codes.InvalidArgument, "unknown connection")
	case event.GetDisconnect() != nil:
		b.ledger.locked(func() { record.isDisconnected = true })
	case event.GetMessage() != nil:
		text := event.GetMessage().GetText()
		b.ledger.locked(func() { record.onCall(text) })
		time.Sleep(work)
		posted := b.post(ctx, event.GetContext().GetConnectionId(), text).String()
		b.ledger.locked(func() {
			b.ledger.posts[posted]++
			record.onCallFinished(text, posted)
		})
	}
	return &pb.HandleEventResponse{Status: 200}, nil
}

// connectionOf learns a connection's ID from its $connect event.
func (b *backend) connectionOf(event *pb.HandleEventRequest) *connection {
	b.ledger.lock.Lock()
	defer b.ledger.lock.Unlock()
	id := event.GetContext().GetConnectionId()
	if connect := event.GetConnect(); connect != nil {
		var number uint
		_, err := fmt.Sscanf(connect.GetQuery(), "number=%d", &number)
		if err != nil || number >= uint(len(b.ledger.connections)) {
			return nil
		}
		record := b.ledger.connections[number]
		record.id = id
		record.run = event.GetContext().GetRun()
		b.ledger.byID[id] = record
	}
	return b.ledger.byID[id]
}

func (b *backend) post(ctx context.Context, id, text string) codes.Code {
	request := &pb.PostToConnectionRequest{
		ConnectionId:   id,
		Payload:        &pb.PostToConnectionRequest_Text{Text: text},
		IdempotencyKey: fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64()),
	}
	began := time.Now()
	for attempt := 1; ; attempt++ {
		call, cancel := context.WithTimeout(ctx, attemptTimeout)
		call = metadata.AppendToOutgoingContext(call,
			"authorization", "Bearer "+b.token, "posthorn-attempt", strconv.Itoa(attempt))
		_, err := b.nodes.PostToConnection(call, request)
		cancel()
		code := status.Code(err)
		if code != codes.OK && code != codes.NotFound {
			log.Printf("attempt %d of a post to %s failed: %v", attempt, id, err)
		}
		isRetryable := code == codes.Unavailable || code == codes.DeadlineExceeded
		if !isRetryable || ctx.Err() != nil || time.Since(began) > retryingMax {
			return code
		}
		b.ledger.locked(func() { b.ledger.retries[code.String()]++ })
		time.Sleep(rand.N(retryPauseMax))
	}
}
