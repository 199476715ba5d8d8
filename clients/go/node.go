// One address of the cluster: its connection, and whether it is up.

package posthorn

import (
	"context"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

// The pause between two health checks of a node that calls want to use.
const checkInterval = 500 * time.Millisecond

// A node is down from a failed attempt or health check until a check succeeds.
type node struct {
	life         context.Context
	address      string
	hash         uint64
	options      []grpc.DialOption
	checkTimeout time.Duration
	isDown       atomic.Bool

	mutex      sync.Mutex
	link       *link
	isChecking bool
	isRemoved  bool
	checkedAt  time.Time
}

// A link is a connection to a node. It closes when its last user releases it. The node counts as a user until it
// replaces the link, so a replacement interrupts no call.
type link struct {
	*grpc.ClientConn
	node  *node
	users atomic.Int64
	close context.CancelFunc
}

func newNode(life context.Context, address string, options []grpc.DialOption, checkTimeout time.Duration) (*node, error) {
	n := &node{life: life, address: address, hash: hash(address), options: options, checkTimeout: checkTimeout}
	var err error
	n.link, err = n.newLink()
	return n, err
}

func (n *node) newLink() (*link, error) {
	connection, err := grpc.NewClient("passthrough:///"+url.PathEscape(n.address), n.options...)
	if err != nil {
		return nil, err
	}
	life, cancel := context.WithCancel(n.life)
	context.AfterFunc(life, func() { _ = connection.Close() })
	l := &link{ClientConn: connection, node: n, close: cancel}
	l.users.Store(1)
	return l, nil
}

func (n *node) acquire() *link {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.link.users.Add(1)
	return n.link
}

func (n *node) remove() {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.isRemoved = true
	n.link.release()
}

func (n *node) checkIfDue() {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if n.isChecking || n.isRemoved || time.Since(n.checkedAt) < checkInterval {
		return
	}
	n.isChecking = true
	n.link.users.Add(1)
	go n.check(n.link)
}

// check finds a node that drains, has no quorum, is frozen or is back.
func (n *node) check(l *link) {
	defer l.release()
	ctx, cancel := context.WithTimeout(n.life, n.checkTimeout)
	defer cancel()
	reply, err := health.NewHealthClient(l).Check(ctx, &health.HealthCheckRequest{})
	switch status.Code(err) {
	case codes.OK:
		n.isDown.Store(reply.GetStatus() != health.HealthCheckResponse_SERVING)
	case codes.DeadlineExceeded:
		l.onSilent()
	case codes.Unavailable:
		n.isDown.Store(true)
	default:
		// Something has answered, such as a proxy that passes no health checks.
		n.isDown.Store(false)
	}
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.isChecking, n.checkedAt = false, time.Now()
}

// onFailed marks the node as down, and checks at once whether that is right.
func (n *node) onFailed() {
	if !n.isDown.Swap(true) {
		n.mutex.Lock()
		n.checkedAt = time.Time{}
		n.mutex.Unlock()
	}
	n.checkIfDue()
}

// onSilent also replaces the connection. If the address is a load balancer, a new one can lead to another node.
func (l *link) onSilent() {
	n := l.node
	n.mutex.Lock()
	if n.link == l && !n.isRemoved && l.GetState() == connectivity.Ready {
		if next, err := n.newLink(); err == nil {
			n.link = next
			l.release()
		}
	}
	n.mutex.Unlock()
	n.onFailed()
}

// connect waits until a call would be sent or fail at once. It reports whether that happened in time.
func (l *link) connect(ctx context.Context, timeout time.Duration) bool {
	state := l.GetState()
	if state == connectivity.Ready {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for ; state == connectivity.Idle || state == connectivity.Connecting; state = l.GetState() {
		l.Connect()
		if !l.WaitForStateChange(ctx, state) {
			return false
		}
	}
	return true
}

func (l *link) release() {
	if l.users.Add(-1) == 0 {
		l.close()
	}
}
