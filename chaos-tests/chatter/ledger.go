// What the clients and the backend have observed, on one clock.

package main

import (
	"fmt"
	"slices"
	"sync"
	"time"
)

// The text of a message and of its reply: the numbers of the connection and of the message.
const messageFormat = `{"action":"say","connection":%d,"message":%d}`

// The lock of a ledger also guards its connections and their messages.
type ledger struct {
	lock sync.Mutex
	// One for each handshake, also if it has failed.
	connections []*connection
	byID        map[string]*connection
	// Each of these counts by the cause.
	failedHandshakes map[string]int
	retries          map[string]int
	posts            map[string]int
}

type connection struct {
	number int
	// Both are empty until the backend gets $connect.
	id, run  string
	messages []*message
	// When the client saw the end.
	closedAt time.Time
	// Zero if there was no Close frame.
	closeCode int
	// The client began to close, because the test is over.
	hasLeft        bool
	isDisconnected bool
	// Frames and calls that should not have happened.
	surprises []string
}

type message struct {
	sentAt time.Time
	// The node has answered the Ping behind this message, so it had read the message before it sent
	// its Close frame.
	wasRead  bool
	calls    int
	finished bool
	// The final status of the backend's post.
	posted  string
	replies int
	latency time.Duration
}

func newLedger() *ledger {
	return &ledger{
		byID:             map[string]*connection{},
		failedHandshakes: map[string]int{},
		retries:          map[string]int{},
		posts:            map[string]int{},
	}
}

func (l *ledger) locked(access func()) {
	l.lock.Lock()
	defer l.lock.Unlock()
	access()
}

func (l *ledger) newConnection() *connection {
	l.lock.Lock()
	defer l.lock.Unlock()
	c := &connection{number: len(l.connections)}
	l.connections = append(l.connections, c)
	return c
}

// onSend returns the text of the next message.
func (c *connection) onSend(now time.Time) string {
	c.messages = append(c.messages, &message{sentAt: now})
	return fmt.Sprintf(messageFormat, c.number, len(c.messages)-1)
}

func (c *connection) onPong(text string) {
	if index, ok := c.find(text); ok {
		c.messages[index].wasRead = true
	}
}

func (c *connection) onCall(text string) {
	index, ok := c.find(text)
	if !ok {
		return
	}
	c.messages[index].calls++
	if index > 0 && !c.messages[index-1].finished {
		c.surprises = append(c.surprises, "a call before the end of the previous one: "+text)
	}
}

func (c *connection) onCallFinished(text, posted string) {
	if index, ok := c.find(text); ok {
		c.messages[index].finished = true
		c.messages[index].posted = posted
	}
	if c.isDisconnected {
		c.surprises = append(c.surprises, "$disconnect before the end of a call: "+text)
	}
}

func (c *connection) onReply(now time.Time, text string) {
	if index, ok := c.find(text); ok {
		m := c.messages[index]
		m.replies++
		m.latency = now.Sub(m.sentAt)
	}
}

func (c *connection) awaitsReply() bool {
	lacksReply := func(m *message) bool { return m.replies == 0 }
	return c.closedAt.IsZero() && slices.ContainsFunc(c.messages, lacksReply)
}

// find records a surprise unless this connection has sent the text.
func (c *connection) find(text string) (index int, ok bool) {
	var number int
	_, err := fmt.Sscanf(text, messageFormat, &number, &index)
	if err != nil || number != c.number || index < 0 || index >= len(c.messages) {
		c.surprises = append(c.surprises, "a text that the client has not sent: "+text)
		return 0, false
	}
	return index, true
}
