package main

import (
	"maps"
	"strings"
	"testing"
	"time"
)

// play checks a connection that has two answered messages, and then these events.
func play(events string) *report {
	records := newLedger()
	c := records.newConnection()
	c.id = "A"
	now := time.Unix(1, 0)
	var text string
	end := func(code int) {
		c.closedAt = now
		c.closeCode = code
	}
	actions := map[string]func(){
		"send":       func() { text = c.onSend(now) },
		"pong":       func() { c.onPong(text) },
		"call":       func() { c.onCall(text) },
		"posted":     func() { c.onCallFinished(text, "OK") },
		"gone":       func() { c.onCallFinished(text, "NotFound") },
		"reply":      func() { c.onReply(now, text) },
		"error":      func() { c.onReply(now, `{"message":"Internal server error"}`) },
		"wait":       func() { now = now.Add(crossingMax) },
		"close":      func() { end(1012) },
		"cut":        func() { end(0) },
		"disconnect": func() { c.isDisconnected = true },
	}
	for event := range strings.FieldsSeq(strings.Repeat("send pong call posted reply ", 2) + events) {
		actions[event]()
	}
	return records.check()
}

func TestACrossedMessageIsCountedAndPasses(t *testing.T) {
	seen := play("send close call gone disconnect")
	if seen.arrived != 3 || seen.crossed != 1 || !strings.HasSuffix(seen.String(), "\npassed\n") {
		t.Error(seen)
	}
}

func TestEachFaultFails(t *testing.T) {
	for events, expected := range map[string]fault{
		"send close disconnect":                lost,
		"send pong call close gone disconnect": noReply,
		"send wait close call gone disconnect": noReply,
		"send call posted close disconnect":    noReply,
		"call close disconnect":                repeatedCall,
		"reply close disconnect":               repeatedReply,
		"cut disconnect":                       wrongEnd,
		"close":                                noDisconnect,
		"error close disconnect":               surprise,
		"send close call disconnect gone":      surprise,

		"send pong call reply send call posted reply close disconnect":   surprise,
		"send call posted reply send call posted reply close disconnect": noEvidence,
	} {
		seen := play(events)
		hasFailed := strings.HasSuffix(seen.String(), "\nfailed\n")
		if !hasFailed || !maps.Equal(seen.faults, map[fault]int{expected: 1}) {
			t.Errorf("%s:\n%s", events, seen)
		}
	}
}
