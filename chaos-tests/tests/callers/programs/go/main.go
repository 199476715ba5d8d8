// Posts binary messages with grpc-go. ../../caller.rs describes the input and the output.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	pb "posthorn/posthornv1"
)

type batch struct {
	IDs                                       []string
	Sizes                                     []int
	First, End, Streams, Channels, ReadAfterS int
}

func main() {
	ctx := metadata.AppendToOutgoingContext(context.Background(), "authorization", "Bearer "+os.Getenv("TOKEN"))
	var channels []pb.ConnectionServiceClient
	input := json.NewDecoder(os.Stdin)
	var b batch
	for fmt.Println("ready"); input.Decode(&b) == nil; fmt.Println("ready") {
		for len(channels) < b.Channels {
			channels = append(channels, connect())
		}
		var all sync.WaitGroup
		for index := range b.Streams {
			all.Go(func() { report("stream", index, b.stream(ctx, channels[index%b.Channels], index)) })
		}
		for number := b.First; b.Streams == 0 && number < b.End; number++ {
			all.Go(func() {
				_, err := channels[number%b.Channels].PostToConnection(ctx, b.post(number))
				report("post", number, err)
			})
		}
		all.Wait()
	}
}

func connect() pb.ConnectionServiceClient {
	scheme, address, _ := strings.Cut(os.Getenv("ENDPOINT"), "://")
	security := insecure.NewCredentials()
	if scheme == "https" {
		security = credentials.NewTLS(nil)
	}
	channel, err := grpc.NewClient(address, grpc.WithTransportCredentials(security))
	if err != nil {
		log.Fatal(err)
	}
	return pb.NewConnectionServiceClient(channel)
}

func (b batch) stream(ctx context.Context, channel pb.ConnectionServiceClient, index int) error {
	stream, err := channel.PostToConnections(ctx)
	if err != nil {
		return err
	}
	go func() {
		for number := b.First + index; number < b.End; number += b.Streams {
			if stream.Send(&pb.PostToConnectionsRequest{Sequence: uint64(number), Post: b.post(number)}) != nil {
				return // Recv has the status.
			}
		}
		stream.CloseSend()
	}()
	time.Sleep(time.Duration(b.ReadAfterS) * time.Second)
	for {
		response, err := stream.Recv()
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
		fmt.Println("post", response.Sequence, response.Code, response.Reason)
	}
}

func (b batch) post(number int) *pb.PostToConnectionRequest {
	round := strconv.Itoa(number / len(b.IDs))
	payload := bytes.Repeat([]byte("."), max(len(round), b.Sizes[number%len(b.Sizes)]))
	copy(payload, round)
	return &pb.PostToConnectionRequest{
		ConnectionId: b.IDs[number%len(b.IDs)],
		Payload:      &pb.PostToConnectionRequest_Binary{Binary: payload},
	}
}

func report(kind string, number int, err error) {
	outcome := status.Convert(err)
	reason := strconv.Quote(outcome.Message())
	for _, detail := range outcome.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			reason = info.Reason
		}
	}
	fmt.Println(kind, number, int(outcome.Code()), reason)
}
