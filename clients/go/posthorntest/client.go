//go:build unix

// A hub's client for tests.

package posthorntest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/coder/websocket"
)

// A Client stands in for a browser. It continues its connection if its node ends, but never opens a new one.
type Client struct {
	ConnectionID, UserID string

	cluster *Cluster
	socket  *socket
}

// A Message is a message or a reply that a client has received.
type Message struct {
	// The data as JSON. Text is a JSON string, and binary data is a string in base64.
	Data json.RawMessage
	// "json", "text" or "binary".
	DataType                    string
	Group, FromUserID, Position string
	// "reset" if the client has missed messages of a history.
	Notice     string
	ReceivedAt time.Time `json:"-"`
}

// Decode parses the message's data.
func (m Message) Decode(into any) error { return json.Unmarshal(m.Data, into) }

// A Rejection is a node's negative answer.
type Rejection struct {
	// A name such as "Forbidden", or the status of a refused handshake or request, such as "401".
	Name    string
	Message string
}

func (r *Rejection) Error() string { return r.Name + ": " + r.Message }

// Connect opens a connection of a user at the first node.
func (c *Cluster) Connect(user string, claims ...Claims) *Client {
	c.t.Helper()
	return c.Nodes[0].Connect(user, claims...)
}

// Connect opens a connection of a user at this node. It uses [Cluster.Token] if the stage has a JWT authorizer and
// `hub_authorization: stage`, and otherwise [Cluster.HubToken].
func (n *Node) Connect(user string, claims ...Claims) *Client {
	c := n.cluster
	c.t.Helper()
	sign := c.HubToken
	if c.issuer.isAtHub && c.issuer.expected != nil {
		sign = c.Token
	}
	client, err := n.TryConnect(sign(user, claims...))
	if err != nil {
		c.t.Fatalf("posthorntest: %s cannot connect: %v", user, err)
	}
	return client
}

// TryConnect opens a connection with any token. The error is a [*Rejection] if the node has answered.
func (n *Node) TryConnect(token string) (*Client, error) {
	s, err := open(n, token)
	if err != nil {
		return nil, err
	}
	n.cluster.t.Cleanup(func() { s.end(errors.New("the test has ended")) })
	return &Client{ConnectionID: s.connected.ConnectionID, UserID: s.connected.UserID, cluster: n.cluster, socket: s}, nil
}

// Join joins a group.
func (c *Client) Join(group string) {
	c.cluster.t.Helper()
	c.must("join "+group, c.TryJoin(group))
}

// TryJoin returns a [*Rejection] if the client may not join.
func (c *Client) TryJoin(group string) error {
	_, err := c.socket.ask(section{"type": "joinGroup", "group": group})
	return err
}

// JoinAfter joins a group with a history, and asks for the messages after a position.
func (c *Client) JoinAfter(group, position string) {
	c.cluster.t.Helper()
	_, err := c.socket.ask(section{"type": "joinGroup", "group": group, "after": position})
	c.must("join "+group, err)
}

// Leave leaves a group.
func (c *Client) Leave(group string) {
	c.cluster.t.Helper()
	_, err := c.socket.ask(section{"type": "leaveGroup", "group": group})
	c.must("leave "+group, err)
}

// Send sends an event with data in JSON, and waits until the backend has handled it.
func (c *Client) Send(event string, data any) {
	c.cluster.t.Helper()
	_, err := c.socket.ask(section{"type": "event", "event": event, "dataType": "json", "data": data})
	c.must("send "+event, err)
}

// Request sends an event with data in JSON, and decodes the reply unless into is nil.
func (c *Client) Request(event string, data, into any) {
	c.cluster.t.Helper()
	reply, err := c.TryRequest(event, data)
	if err == nil && into != nil {
		if err = reply.Decode(into); err != nil {
			err = fmt.Errorf("the reply is %q, and is empty unless the route is two-way: %w", reply.Data, err)
		}
	}
	c.must("request "+event, err)
}

// TryRequest returns the reply to an event, or a [*Rejection] if the backend has refused it or has failed.
func (c *Client) TryRequest(event string, data any) (Message, error) {
	return c.socket.ask(section{"type": "invoke", "target": "event", "event": event, "dataType": "json", "data": data})
}

// Next waits for the next message.
func (c *Client) Next() Message {
	c.cluster.t.Helper()
	message, err := c.TryNext()
	c.must("receive a message", err)
	return message
}

// TryNext returns an error if the connection ends or the time is over. [websocket.CloseStatus] finds the close code in it.
func (c *Client) TryNext() (Message, error) {
	select {
	case message := <-c.socket.inbox:
		return *message, nil
	case <-c.socket.life.Done():
		if len(c.socket.inbox) > 0 {
			return *<-c.socket.inbox, nil
		}
		return Message{}, context.Cause(c.socket.life)
	case <-time.After(c.cluster.timeout):
		return Message{}, fmt.Errorf("none came within %v", c.cluster.timeout)
	}
}

// Expect waits for the next message, whose data must equal a value as JSON.
func (c *Client) Expect(data any) Message {
	c.cluster.t.Helper()
	message, expected := c.Next(), c.cluster.json(data)
	var got, wanted any
	if message.Decode(&got) != nil || json.Unmarshal(expected, &wanted) != nil || !reflect.DeepEqual(got, wanted) {
		c.cluster.t.Fatalf("posthorntest: %s expected %s, but got %s", c.UserID, expected, message.Data)
	}
	return message
}

// Online returns the last list of a group's users that the client has received, or nil.
func (c *Client) Online(group string) []string {
	c.socket.mutex.Lock()
	defer c.socket.mutex.Unlock()
	return slices.Clone(c.socket.online[group])
}

// ExpectOnline waits until the client has a list with exactly these users.
func (c *Client) ExpectOnline(group string, users ...string) {
	c.cluster.t.Helper()
	wanted := slices.Sorted(slices.Values(users))
	c.cluster.await(fmt.Sprintf("%s to see %q in %s", c.UserID, wanted, group), func() bool {
		online := c.Online(group)
		return online != nil && slices.Equal(online, wanted)
	})
}

// ExpectClosed waits until the node ends the connection, and returns the close code. No message may come before.
func (c *Client) ExpectClosed() int {
	c.cluster.t.Helper()
	message, err := c.TryNext()
	if err == nil {
		err = fmt.Errorf("it got %s", message.Data)
	}
	if websocket.CloseStatus(err) == -1 {
		c.must("receive a Close frame", err)
	}
	return int(websocket.CloseStatus(err))
}

// Close ends the connection, so that the backend gets `$disconnect`.
func (c *Client) Close() {
	_ = c.socket.connection().Close(websocket.StatusNormalClosure, "")
	c.socket.end(errors.New("the client is closed"))
}

func (c *Client) must(action string, err error) {
	c.cluster.t.Helper()
	if err != nil {
		c.cluster.t.Fatalf("posthorntest: %s cannot %s: %v", c.UserID, action, err)
	}
}
