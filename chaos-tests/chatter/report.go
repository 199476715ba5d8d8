// Checks that each message has reached the backend once, and has got one reply.
//
// Only a message that crossed the node's Close frame may lack its reply. Times cannot show that on
// a busy machine, so a Ping follows each message. If its Pong precedes the Close frame, the node
// had read the message, and owed the reply.

package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/gorilla/websocket"
)

// Without this limit, a node could stop reading long before it closes.
const crossingMax = messageInterval

// The number of examples that a report has for each kind of fault.
const examplesMax = 5

type fault string

const (
	lost          fault = "messages never reached the backend"
	repeatedCall  fault = "messages reached the backend more than once"
	noReply       fault = "messages got no reply, and did not cross a Close frame"
	repeatedReply fault = "messages got more than one reply"
	wrongEnd      fault = "connections ended without the Close frame of a drain"
	noDisconnect  fault = "connections got no $disconnect"
	surprise      fault = "frames or calls were unexpected"
	noEvidence    fault = "run had too few Pongs to recognize crossed messages"
)

type report struct {
	sent, arrived, read, crossed int
	connections, drained         int
	longestCrossing              time.Duration
	// One for each message that got a reply.
	latencies                        []time.Duration
	failedHandshakes, retries, posts map[string]int
	faults                           map[fault]int
	examples                         map[fault][]string
}

// check takes everything that is still in progress for a fault.
func (l *ledger) check() *report {
	l.lock.Lock()
	defer l.lock.Unlock()
	r := &report{
		failedHandshakes: maps.Clone(l.failedHandshakes),
		retries:          maps.Clone(l.retries),
		posts:            maps.Clone(l.posts),
		faults:           map[fault]int{},
		examples:         map[fault][]string{},
	}
	for _, c := range l.connections {
		r.checkConnection(c)
		for _, m := range c.messages {
			r.checkMessage(c, m)
		}
	}
	// A node may answer only the last of several Pings.
	if r.read <= r.sent/2 {
		r.faults[noEvidence]++
	}
	return r
}

func (r *report) checkConnection(c *connection) {
	if c.id != "" {
		r.connections++
		if !c.isDisconnected {
			r.add(noDisconnect, c, "")
		}
	}
	if c.closeCode == websocket.CloseServiceRestart {
		r.drained++
	} else if !c.closedAt.IsZero() && !c.hasLeft {
		r.add(wrongEnd, c, "")
	}
	for _, what := range c.surprises {
		r.add(surprise, c, what)
	}
}

func (r *report) checkMessage(c *connection, m *message) {
	age := c.closedAt.Sub(m.sentAt)
	add := func(kind fault) {
		r.add(kind, c, fmt.Sprintf("sent %v earlier; Pong: %t; post: %s", age, m.wasRead, m.posted))
	}
	r.sent++
	if m.wasRead {
		r.read++
	}
	switch m.calls {
	case 0:
		add(lost)
		return
	case 1:
		r.arrived++
	default:
		add(repeatedCall)
	}
	hasCrossed := c.closeCode == websocket.CloseServiceRestart && !m.wasRead && age < crossingMax
	switch {
	case m.replies == 1:
		r.latencies = append(r.latencies, m.latency)
	case m.replies > 1:
		add(repeatedReply)
	case hasCrossed && m.posted != "OK":
		r.crossed++
		r.longestCrossing = max(r.longestCrossing, age)
	default:
		add(noReply)
	}
}

func (r *report) add(kind fault, c *connection, detail string) {
	r.faults[kind]++
	if len(r.examples[kind]) < examplesMax {
		example := fmt.Sprintf("%s of run %s, closed with %d at %s %s",
			c.id, c.run, c.closeCode, c.closedAt.Format("15:04:05.000"), detail)
		r.examples[kind] = append(r.examples[kind], example)
	}
}

func (r *report) String() string {
	var text strings.Builder
	line := func(format string, values ...any) { fmt.Fprintf(&text, format+"\n", values...) }
	line("messages: %d sent, %d reached the backend once, %d got one reply",
		r.sent, r.arrived, len(r.latencies))
	line("excused: %d crossed a Close frame and got no reply; sent at most %v before it arrived",
		r.crossed, r.longestCrossing.Round(time.Microsecond))
	if sorted := slices.Sorted(slices.Values(r.latencies)); len(sorted) > 0 {
		at := func(percent int) int64 { return sorted[(len(sorted)-1)*percent/100].Milliseconds() }
		line("time to the reply: median %d ms, p99 %d ms, longest %d ms", at(50), at(99), at(100))
	}
	line("connections: %d, of which a drain closed %d", r.connections, r.drained)
	line("failed handshakes: %s", listed(r.failedHandshakes))
	line("posts: %s; retries: %s", listed(r.posts), listed(r.retries))
	for _, kind := range slices.Sorted(maps.Keys(r.faults)) {
		line("%d %s", r.faults[kind], kind)
		for _, example := range r.examples[kind] {
			line("  %s", example)
		}
	}
	if len(r.faults) > 0 {
		return text.String() + "failed\n"
	}
	return text.String() + "passed\n"
}

func listed(counts map[string]int) string {
	if len(counts) == 0 {
		return "none"
	}
	var parts []string
	for _, cause := range slices.Sorted(maps.Keys(counts)) {
		parts = append(parts, fmt.Sprintf("%d (%s)", counts[cause], cause))
	}
	return strings.Join(parts, ", ")
}
