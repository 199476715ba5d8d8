package main

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"log"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/gorilla/websocket"

	pb "posthorn/posthornv1"
)

type posthorn struct {
	caller
	jwt string
}

func (p posthorn) connect(number int) *client {
	client := p.dial(number, "/dev", http.Header{"Authorization": {"Bearer " + p.Tokens[number]}})
	client.write(websocket.TextMessage, []byte(`{"action":"whoami"}`))
	client.name = string(client.line())
	return client
}

func (posthorn) receive(client *client) []byte {
	return client.line()
}

func (p posthorn) sender(ctx context.Context, call string) func([]message) {
	token := p.Secret
	if call == "jwt" {
		token = p.jwt
	}
	ctx = authorized(ctx, "Bearer "+token)
	service := pb.NewConnectionServiceClient(p.channel)
	switch call {
	case "http":
		return each(p.postSigned)
	case "request":
		return each(func(m message) { m.client.write(websocket.TextMessage, m.payload) })
	case "stream":
		return streamSender(must(service.PostToConnections(ctx)))
	default:
		return each(func(m message) { must(service.PostToConnection(ctx, postOf(m))) })
	}
}

// postSigned calls @connections with the headers of an AWS SDK. The invocation ID is the post's idempotency key.
func (p posthorn) postSigned(m message) {
	path := "/dev/@connections/" + url.QueryEscape(m.client.name)
	now := time.Now().UTC().Format("20060102T150405Z")
	scope := now[:8] + "/us-east-1/execute-api/aws4_request"
	canonical := fmt.Appendf(nil, "POST\n%s\n\nhost:%s\nx-amz-date:%s\n\nhost;x-amz-date\n%x",
		strings.ReplaceAll(url.QueryEscape(path), "%2F", "/"), p.API, now, sha256.Sum256(m.payload))
	signed := fmt.Sprintf("AWS4-HMAC-SHA256\n%s\n%s\n%x", now, scope, sha256.Sum256(canonical))
	signature := []byte("AWS4" + p.Secret)
	for _, part := range append(strings.Split(scope, "/"), signed) {
		mac := hmac.New(sha256.New, signature)
		mac.Write([]byte(part))
		signature = mac.Sum(nil)
	}
	const authorization = "AWS4-HMAC-SHA256 Credential=AKIDLOAD/%s, SignedHeaders=host;x-amz-date, Signature=%x"
	p.post(path, http.Header{
		"Authorization":         {fmt.Sprintf(authorization, scope, signature)},
		"X-Amz-Date":            {now},
		"Amz-Sdk-Invocation-Id": {rand.Text()},
		"Amz-Sdk-Request":       {"attempt=1"},
	}, m.payload)
}

func streamSender(stream pb.ConnectionService_PostToConnectionsClient) func([]message) {
	var sequence uint64
	return func(burst []message) {
		for _, m := range burst {
			sequence++
			check(stream.Send(&pb.PostToConnectionsRequest{Sequence: sequence, Post: postOf(m)}))
		}
		for range burst {
			if response := must(stream.Recv()); response.Code != 0 {
				log.Fatalf("a streamed post failed: %v", response)
			}
		}
	}
}

func postOf(m message) *pb.PostToConnectionRequest {
	text := &pb.PostToConnectionRequest_Text{Text: string(m.payload)}
	return &pb.PostToConnectionRequest{ConnectionId: m.client.name, Payload: text}
}
