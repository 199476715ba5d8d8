// Publishers with default settings go on while nodes fail.

package posthorn_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"posthorn"
	"posthorn/posthorntest"
	pb "posthorn/posthornv1"
)

// traffic has one goroutine for each group, which publishes numbered messages.
type traffic struct {
	t       *testing.T
	cluster *posthorntest.Cluster
	broker  *posthorn.Client
	groups  []string
	clients []*posthorntest.Client
	counts  []atomic.Int64
	// Successful publishes, by the node that was called.
	served    []atomic.Int64
	isOver    atomic.Bool
	publisher sync.WaitGroup
}

type numbered struct {
	Number int64
	SentAt time.Time
}

// startTraffic also connects a member of all groups at each node.
func startTraffic(t *testing.T, cluster *posthorntest.Cluster) *traffic {
	r, config := &traffic{t: t, cluster: cluster, served: make([]atomic.Int64, len(cluster.Nodes))}, cluster.Config()
	count := func(ctx context.Context, method string, in, out any, link *grpc.ClientConn, call grpc.UnaryInvoker, options ...grpc.CallOption) error {
		err := call(ctx, method, in, out, link, options...)
		for index, node := range cluster.Nodes {
			if err == nil && method == pb.GroupService_Publish_FullMethodName && strings.HasSuffix(link.Target(), node.API) {
				r.served[index].Add(1)
			}
		}
		return err
	}
	config.DialOptions = []grpc.DialOption{grpc.WithUnaryInterceptor(count)}
	r.broker = dial(t, config)
	for index := range cluster.Nodes {
		r.groups = append(r.groups, r.groupAt(index, "plain-"), r.groupAt(index, "history-"))
	}
	for index, node := range cluster.Nodes {
		r.clients = append(r.clients, node.Connect(fmt.Sprint("the client of node ", index), inGroups(r.groups...)))
	}
	r.counts = make([]atomic.Int64, len(r.groups))
	for index, group := range r.groups {
		r.publisher.Go(func() {
			for count := &r.counts[index]; !r.isOver.Load(); time.Sleep(100 * time.Millisecond) {
				if _, err := r.broker.Publish(context.Background(), posthorn.Group(group), numbered{count.Load(), time.Now()}); err != nil {
					t.Errorf("%s, message %d: %v", group, count.Load(), err)
					return
				}
				count.Add(1)
			}
		})
	}
	t.Cleanup(r.stop)
	return r
}

// groupAt finds a group whose publishes go to a node.
func (r *traffic) groupAt(node int, prefix string) (group string) {
	r.t.Helper()
	before, number := r.served[node].Load(), 0
	eventually(r.t, fmt.Sprint("a group at node ", node), func() bool {
		number++
		group = fmt.Sprint(prefix, node, "-", number)
		value(r.broker.Publish(r.t.Context(), posthorn.Group(group), "before any member"))(r.t)
		return r.served[node].Load() > before
	})
	return group
}

func (r *traffic) stop() {
	r.isOver.Store(true)
	r.publisher.Wait()
}

// goesOn waits until each group has got further messages.
func (r *traffic) goesOn() {
	r.t.Helper()
	var before []int64
	for index := range r.counts {
		before = append(before, r.counts[index].Load())
	}
	for index, group := range r.groups {
		eventually(r.t, "publishes to "+group, func() bool { return r.counts[index].Load() >= before[index]+3 })
	}
}

// uses waits until a node gets publishes.
func (r *traffic) uses(node int) {
	r.t.Helper()
	before := r.served[node].Load()
	eventually(r.t, fmt.Sprint("publishes through node ", node), func() bool { return r.served[node].Load() > before })
}

// isProtected waits until the cluster can bear the next failure.
func (r *traffic) isProtected() {
	r.t.Helper()
	eventually(r.t, "second copies", func() bool {
		alone := 0.0
		for _, node := range r.cluster.Nodes {
			alone += node.Metric("posthorn_connections_unprotected") + node.Metric("posthorn_histories_unprotected")
		}
		return alone == 0
	})
}

// check reads all messages of a client, and logs how long the slowest took from the call of Publish.
func (r *traffic) check(client *posthorntest.Client) {
	r.t.Helper()
	r.stop()
	value(r.broker.Publish(r.t.Context(), posthorn.Connection(client.ConnectionID), numbered{Number: -1}))(r.t)
	next, missing, hasEnded := map[string]int64{}, int64(0), false
	for index := range r.counts {
		missing += r.counts[index].Load()
	}
	total, latest := missing, time.Duration(0)
	for missing > 0 || !hasEnded {
		message := client.Next()
		var got numbered
		succeeds(r.t, message.Decode(&got))
		if got.Number == -1 {
			hasEnded = true
			continue
		}
		if got.Number != next[message.Group] || message.Notice != "" {
			r.t.Fatalf("%s got %s in %q, but message %d is next", client.UserID, message.Data, message.Group, next[message.Group])
		}
		next[message.Group]++
		missing--
		latest = max(latest, message.ReceivedAt.Sub(got.SentAt))
	}
	r.t.Logf("%s got %d messages once and in order, the latest after %v", client.UserID, total, latest.Round(time.Millisecond))
}

// throughFailure uses the stage `dev`, whose connections have two copies. So every client must get every message.
func throughFailure(t *testing.T, fail func(*traffic, []*posthorntest.Node)) {
	cluster := posthorntest.Start(t, posthorntest.Options{Nodes: 3})
	r := startTraffic(t, cluster)
	r.goesOn()
	r.isProtected()
	r.uses(0)
	fail(r, cluster.Nodes)
	for _, client := range r.clients {
		r.check(client)
	}
}

func TestMessagesArriveOnceAndInOrderWhileANodeIsFrozen(t *testing.T) {
	throughFailure(t, func(r *traffic, nodes []*posthorntest.Node) {
		nodes[0].Freeze()
		r.goesOn()
		// The node now reads the attempts that the client has given up.
		nodes[0].Thaw()
		r.uses(0)
		r.goesOn()
	})
}

func TestMessagesArriveOnceAndInOrderWhenANodeIsKilled(t *testing.T) {
	throughFailure(t, func(r *traffic, nodes []*posthorntest.Node) {
		nodes[0].Kill()
		r.goesOn()
		nodes[0].Restart()
		r.uses(0)
	})
}

func TestMessagesArriveOnceAndInOrderThroughARollingDrain(t *testing.T) {
	throughFailure(t, func(r *traffic, nodes []*posthorntest.Node) {
		for index, node := range nodes {
			node.Drain()
			node.Restart()
			r.uses(index)
			r.isProtected()
		}
	})
}

// Without copies, each call is repeated until the frozen node is evicted, because that node has a member.
func TestRepeatedCallsHaveOneEffectWhileAFrozenNodeIsEvicted(t *testing.T) {
	cluster := posthorntest.Start(t, posthorntest.Options{Nodes: 3, APIFile: "testdata/one-copy.yaml"})
	r := startTraffic(t, cluster)
	r.uses(0)
	r.goesOn()
	cluster.Nodes[0].Freeze()
	added := value(r.broker.AddToGroups(t.Context(), posthorn.Everyone(), "late"))(t)
	equal(t, added, posthorn.Result{Accepted: 2})
	r.goesOn()
	cluster.Nodes[0].Thaw()
	r.uses(0)
	for _, client := range r.clients[1:] {
		r.check(client)
	}
}
