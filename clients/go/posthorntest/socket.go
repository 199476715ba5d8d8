//go:build unix

// The reliable JSON protocol of hubs, as far as a test needs it.

package posthorntest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/url"
	"strconv"
	"sync"
	"time"

	"github.com/coder/websocket"
)

const (
	subprotocol = "json.reliable.webpubsub.azure.v1"
	// The number of messages that a test may leave unread.
	inboxMax = 100_000
)

// A socket reads a connection's frames. After a lost socket, it continues the connection at another node.
type socket struct {
	cluster *Cluster
	// Ends with the connection. Its cause is the reason.
	life  context.Context
	end   context.CancelCauseFunc
	inbox chan *Message
	// The first frame, which has the right to return.
	connected frame
	// Only the reading goroutine uses this.
	sequenceID uint64

	mutex   sync.Mutex
	current *websocket.Conn
	lastID  uint64
	waiting map[string]chan frame
	online  map[string][]string
}

// A frame has the members of all frames that nodes send.
type frame struct {
	Message
	Type, Event                             string
	ConnectionID, UserID, ReconnectionToken string
	SequenceID, AckID                       uint64
	InvocationID                            string
	Status                                  int
	Success                                 bool
	Error                                   Rejection
}

func open(node *Node, token string) (*socket, error) {
	s := &socket{cluster: node.cluster, inbox: make(chan *Message, inboxMax), waiting: map[string]chan frame{}, online: map[string][]string{}}
	s.life, s.end = context.WithCancelCause(context.Background())
	ctx, cancel := context.WithTimeout(s.life, s.cluster.timeout)
	defer cancel()
	var err error
	if s.current, err = dial(ctx, node.HubURL, "bearer."+token); err != nil {
		return nil, err
	}
	if s.connected, err = read(ctx, s.current); err != nil {
		return nil, err
	}
	go s.run(s.current)
	return s, nil
}

func dial(ctx context.Context, url string, more ...string) (*websocket.Conn, error) {
	connection, response, err := websocket.Dial(ctx, url, &websocket.DialOptions{Subprotocols: append([]string{subprotocol}, more...)})
	if err != nil && response != nil && response.Body != nil {
		body, _ := io.ReadAll(response.Body)
		return nil, &Rejection{Name: strconv.Itoa(response.StatusCode), Message: string(body)}
	}
	if err != nil {
		return nil, err
	}
	connection.SetReadLimit(-1)
	return connection, nil
}

func read(ctx context.Context, connection *websocket.Conn) (f frame, err error) {
	_, text, err := connection.Read(ctx)
	if err != nil {
		return f, err
	}
	return f, json.Unmarshal(text, &f)
}

func (s *socket) run(connection *websocket.Conn) {
	for connection != nil {
		f, err := read(s.life, connection)
		if err == nil {
			s.onFrame(f)
			continue
		}
		_ = connection.CloseNow()
		switch websocket.CloseStatus(err) {
		case -1, websocket.StatusServiceRestart:
			connection = s.reconnect()
		default:
			s.end(err)
			return
		}
	}
}

// reconnect returns nil if the connection has ended.
func (s *socket) reconnect() *websocket.Conn {
	query := url.Values{"awps_connection_id": {s.connected.ConnectionID}, "awps_reconnection_token": {s.connected.ReconnectionToken}}
	for turn, deadline := 0, time.Now().Add(s.cluster.timeout); s.life.Err() == nil && time.Now().Before(deadline); turn++ {
		ctx, cancel := context.WithTimeout(s.life, 3*time.Second)
		connection, err := dial(ctx, s.cluster.Nodes[turn%len(s.cluster.Nodes)].HubURL+"?"+query.Encode())
		cancel()
		if err == nil {
			s.mutex.Lock()
			defer s.mutex.Unlock()
			s.current = connection
			return connection
		}
		time.Sleep(20 * time.Millisecond)
	}
	s.end(errors.New("no node has continued the connection"))
	return nil
}

func (s *socket) onFrame(f frame) {
	if f.SequenceID != 0 {
		isRepeated := f.SequenceID <= s.sequenceID
		s.sequenceID = max(s.sequenceID, f.SequenceID)
		// If this is lost with the socket, the node sends the message again.
		_ = s.write(section{"type": "sequenceAck", "sequenceId": s.sequenceID})
		if isRepeated {
			return
		}
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	switch {
	case f.Type == "ack" || f.Type == "invokeResponse":
		if f.Type == "ack" {
			f.InvocationID = strconv.FormatUint(f.AckID, 10)
		}
		select {
		case s.waiting[f.InvocationID] <- f:
		default:
		}
	case f.Notice == "online" || f.Notice == "online_unknown":
		var list struct {
			Group string
			Users []string
		}
		if f.Decode(&list) == nil {
			s.online[list.Group] = list.Users
		}
	case f.Type == "message":
		f.ReceivedAt = time.Now()
		select {
		case s.inbox <- &f.Message:
		default:
			s.end(fmt.Errorf("the test has left %d messages unread", inboxMax))
		}
	}
}

// ask sends a request with a new ID, and returns its answer.
func (s *socket) ask(request section) (Message, error) {
	answer := make(chan frame, 1)
	s.mutex.Lock()
	s.lastID++
	id := strconv.FormatUint(s.lastID, 10)
	s.waiting[id] = answer
	s.mutex.Unlock()
	defer func() {
		s.mutex.Lock()
		defer s.mutex.Unlock()
		delete(s.waiting, id)
	}()
	if request["type"] == "invoke" {
		request["invocationId"] = id
	} else {
		request["ackId"] = json.Number(id)
	}
	if err := s.write(request); err != nil {
		return Message{}, err
	}
	select {
	case f := <-answer:
		if !f.Success {
			return Message{}, &f.Error
		}
		if f.Status != 0 {
			return Message{}, &Rejection{Name: strconv.Itoa(f.Status), Message: string(f.Data)}
		}
		return f.Message, nil
	case <-s.life.Done():
		return Message{}, context.Cause(s.life)
	case <-time.After(s.cluster.timeout):
		return Message{}, fmt.Errorf("no answer within %v", s.cluster.timeout)
	}
}

func (s *socket) write(request section) error {
	text, err := json.Marshal(request)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(s.life, s.cluster.timeout)
	defer cancel()
	return s.connection().Write(ctx, websocket.MessageText, text)
}

func (s *socket) connection() *websocket.Conn {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.current
}
