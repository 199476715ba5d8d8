// Clients that send a message at a fixed interval, and reconnect when their connection ends. They
// never repeat a message.

package main

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"log"
	"math/rand/v2"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gorilla/websocket"
)

const (
	messageInterval   = 2 * time.Second
	arrivalInterval   = 10 * time.Millisecond
	reconnectPauseMax = time.Second
	socketTimeout     = 30 * time.Second
)

type crowd struct {
	ledger    *ledger
	url       string
	loginKey  string
	dialer    websocket.Dialer
	running   sync.WaitGroup
	connected atomic.Int64
}

type client struct {
	ledger *ledger
	record *connection
	socket *websocket.Conn
	// Held from the decision to send until the write, so no message follows the client's Close frame.
	writing sync.Mutex
}

func newCrowd(records *ledger, url string, authority *x509.CertPool, loginKey string) *crowd {
	dialer := websocket.Dialer{
		TLSClientConfig:  &tls.Config{RootCAs: authority},
		HandshakeTimeout: socketTimeout,
	}
	return &crowd{ledger: records, url: url, loginKey: loginKey, dialer: dialer}
}

func (c *crowd) start(ctx context.Context, count int) {
	for user := range count {
		c.running.Go(func() {
			time.Sleep(time.Duration(user) * arrivalInterval)
			for ctx.Err() == nil {
				c.connect(ctx, user)
				time.Sleep(rand.N(reconnectPauseMax))
			}
		})
	}
}

// connect returns when the connection has ended.
func (c *crowd) connect(ctx context.Context, user int) {
	record := c.ledger.newConnection()
	header := http.Header{"Authorization": {"Bearer " + c.token(user)}}
	socket, response, err := c.dialer.Dial(fmt.Sprintf("%s?number=%d", c.url, record.number), header)
	if err != nil {
		cause := "no response"
		if response != nil {
			cause = response.Status
		}
		log.Printf("a handshake failed: %s: %v", cause, err)
		c.ledger.locked(func() { c.ledger.failedHandshakes[cause]++ })
		return
	}
	defer socket.Close()
	c.connected.Add(1)
	defer c.connected.Add(-1)
	opened := &client{ledger: c.ledger, record: record, socket: socket}
	go opened.talk(ctx)
	opened.listen()
}

// token returns a JSON Web Token, as a login service would.
func (c *crowd) token(user int) string {
	encode := base64.RawURLEncoding.EncodeToString
	expiry := time.Now().Add(time.Hour).Unix()
	claims := fmt.Appendf(nil, `{"iss":"chatter","aud":"chat","sub":"user-%d","exp":%d}`, user, expiry)
	signed := encode([]byte(`{"alg":"HS256"}`)) + "." + encode(claims)
	signature := hmac.New(sha256.New, []byte(c.loginKey))
	signature.Write([]byte(signed))
	return signed + "." + encode(signature.Sum(nil))
}

func (c *client) talk(ctx context.Context) {
	turns := time.NewTicker(messageInterval)
	defer turns.Stop()
	for c.send() {
		select {
		case <-turns.C:
		case <-ctx.Done():
			c.leave()
			return
		}
	}
}

// send reports whether the connection is still usable. A message whose write fails counts as sent.
func (c *client) send() bool {
	c.writing.Lock()
	defer c.writing.Unlock()
	var text []byte
	c.ledger.locked(func() {
		if c.record.closedAt.IsZero() {
			text = []byte(c.record.onSend(time.Now()))
		}
	})
	return text != nil && c.write(websocket.TextMessage, text) && c.write(websocket.PingMessage, text)
}

func (c *client) leave() {
	await(func() (isDone bool) {
		c.ledger.locked(func() { isDone = !c.record.awaitsReply() })
		return isDone
	})
	c.writing.Lock()
	defer c.writing.Unlock()
	c.ledger.locked(func() { c.record.hasLeft = c.record.closedAt.IsZero() })
	c.write(websocket.CloseMessage, websocket.FormatCloseMessage(websocket.CloseNormalClosure, ""))
}

func (c *client) write(kind int, payload []byte) bool {
	c.socket.SetWriteDeadline(time.Now().Add(socketTimeout))
	return c.socket.WriteMessage(kind, payload) == nil
}

func (c *client) listen() {
	c.socket.SetPongHandler(func(text string) error {
		c.ledger.locked(func() { c.record.onPong(text) })
		return nil
	})
	answerClose := c.socket.CloseHandler()
	c.socket.SetCloseHandler(func(code int, reason string) error {
		c.onEnd(code)
		return answerClose(code, reason)
	})
	for {
		c.socket.SetReadDeadline(time.Now().Add(patience + socketTimeout))
		_, text, err := c.socket.ReadMessage()
		if err != nil {
			c.onEnd(0)
			return
		}
		c.ledger.locked(func() { c.record.onReply(time.Now(), string(text)) })
	}
}

func (c *client) onEnd(code int) {
	c.writing.Lock()
	defer c.writing.Unlock()
	c.ledger.locked(func() {
		if c.record.closedAt.IsZero() {
			c.record.closedAt = time.Now()
			c.record.closeCode = code
		}
	})
}
