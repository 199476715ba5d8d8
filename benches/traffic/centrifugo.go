package main

import (
	"bytes"
	"context"
	"fmt"
	"log"
	"net/http"

	"github.com/gorilla/websocket"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"
)

// Field numbers in Centrifugo's api.proto. Its Go stubs are internal.
const (
	publishChannel = 1
	publishData    = 2
	commandPublish = 4
	batchCommands  = 1
	batchParallel  = 2
)

type centrifugo struct{ caller }

func (c centrifugo) connect(number int) *client {
	client := c.dial(number, "/connection/websocket", nil)
	client.name = fmt.Sprint("user-", number)
	for _, command := range [][]byte{
		fmt.Appendf(nil, `{"id":1,"connect":{"token":%q}}`, c.Tokens[number]),
		fmt.Appendf(nil, `{"id":2,"subscribe":{"channel":%q}}`, client.name),
	} {
		client.write(websocket.TextMessage, command)
		if reply := c.receive(client); bytes.Contains(reply, []byte(`"error"`)) {
			log.Fatalf("Centrifugo rejected a client: %s", reply)
		}
	}
	return client
}

func (centrifugo) receive(client *client) []byte {
	for {
		line := client.line()
		if string(line) != "{}" {
			return line
		}
		client.write(websocket.TextMessage, line)
	}
}

func (c centrifugo) sender(ctx context.Context, call string) func([]message) {
	ctx = authorized(ctx, "apikey "+c.Secret)
	switch call {
	case "http":
		header := http.Header{"X-Api-Key": {c.Secret}, "Content-Type": {"application/json"}}
		return each(func(m message) {
			c.post("/api/publish", header, fmt.Appendf(nil, `{"channel":%q,"data":%s}`, m.client.name, m.payload))
		})
	case "request":
		return each(func(m message) {
			m.client.write(websocket.TextMessage, fmt.Appendf(nil, `{"id":3,"rpc":{"method":"order","data":%s}}`, m.payload))
		})
	case "stream":
		var batch []byte
		return func(burst []message) {
			// Unless the batch is parallel, each command waits for a round trip to Redis.
			batch = append(protowire.AppendTag(batch[:0], batchParallel, protowire.VarintType), 1)
			for _, m := range burst {
				batch = appendField(batch, batchCommands, appendField(nil, commandPublish, publishOf(m)))
			}
			c.invoke(ctx, "Batch", batch)
		}
	default:
		return each(func(m message) { c.invoke(ctx, "Publish", publishOf(m)) })
	}
}

// invoke ignores the fields of the response. A failed command shows as a missing message.
func (c centrifugo) invoke(ctx context.Context, method string, fields []byte) {
	var request, response emptypb.Empty
	request.ProtoReflect().SetUnknown(fields)
	check(c.channel.Invoke(ctx, "/centrifugal.centrifugo.api.CentrifugoApi/"+method, &request, &response))
}

func publishOf(m message) []byte {
	return appendField(appendField(nil, publishChannel, []byte(m.client.name)), publishData, m.payload)
}

func appendField(fields []byte, number protowire.Number, value []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(fields, number, protowire.BytesType), value)
}
