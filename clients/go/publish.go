// Sends messages.

package posthorn

import (
	"context"
	"crypto/rand"
	"errors"
	"math"
	"time"

	pb "posthorn/posthornv1"
)

// Text is a message or a reply that is sent as it is, and not as JSON. It must be UTF-8. A hub's client gets such a post
// or reply as JSON if it has that form.
type Text string

// PlainText is like [Text], but a hub's client always gets a string, also for "1.10".
type PlainText string

const dataTypeHeader = "posthorn-data-type"

// Binary is a message or a reply that is sent as a binary message.
type Binary []byte

// An Option changes how a message is sent.
type Option func(*pb.PublishRequest)

// Key replaces the random idempotency key. With a key from your own data, such as the ID of an event, another process
// can repeat the message within two minutes. An empty key keeps the random one.
func Key(key string) Option {
	return func(request *pb.PublishRequest) { request.IdempotencyKey = key }
}

// TTL drops the message for clients that would get it later than this. It is rounded up to seconds, at most 300.
func TTL(duration time.Duration) Option {
	return func(request *pb.PublishRequest) { request.TtlS = count(duration, time.Second) }
}

// WaitFor says how far the message must get at each connection before it counts as accepted.
func WaitFor(progress pb.WaitFor) Option {
	return func(request *pb.PublishRequest) { request.WaitFor = progress }
}

// WaitMax lets the publish succeed after this time, even if nodes with members have not answered. Those members may miss
// the message, or get it after a later one. Keep the time below [Config.AttemptTimeout].
func WaitMax(duration time.Duration) Option {
	return func(request *pb.PublishRequest) { request.WaitMaxMs = count(duration, time.Millisecond) }
}

// ArrivalWait lets a publish to a user with a history wait for one of the user's devices to acknowledge the message, at
// most for 30 seconds. See [Result.Arrived]. Each attempt gets this time in addition to [Config.AttemptTimeout].
func ArrivalWait(duration time.Duration) Option {
	return func(request *pb.PublishRequest) { request.ArrivalWaitMs = count(duration, time.Millisecond) }
}

// Ends marks the last message of a history.
func Ends() Option {
	return func(request *pb.PublishRequest) { request.Ends = true }
}

// Transient lets a message bypass the history, as for "is typing". Only the current members get it.
func Transient() Option {
	return func(request *pb.PublishRequest) { request.Transient = true }
}

// EventName names the server-sent event, instead of "message". Clients that get JSON see the name as "event".
func EventName(name string) Option {
	return func(request *pb.PublishRequest) { request.Event = name }
}

// Version gives the change of a value the application's own version, such as that of a row in a database. It must be at
// least 1. The change is ignored unless the version is above the key's: see [Result.Outdated].
func Version(version uint64) Option {
	return func(request *pb.PublishRequest) {
		if request.Version = version; version == 0 {
			request.Writer = zeroVersion
		}
	}
}

func count(duration, unit time.Duration) uint32 {
	// A time that has passed is the shortest limit, whereas 0 is none.
	if duration < 0 {
		return 1
	}
	return uint32(min(math.Ceil(float64(duration)/float64(unit)), math.MaxUint32))
}

// Publish sends a message as JSON, unless it is [Text], [PlainText] or [Binary]. Each member gets it once, however many
// attempts that takes. Members get it before any message for this audience that is published after Publish has succeeded.
func (c *Client) Publish(ctx context.Context, to Audience, message any, options ...Option) (Result, error) {
	request, err := requestOf(message, options)
	if err != nil {
		return Result{}, err
	}
	request.Audience = c.Audience(to)
	reply, err := c.Groups.Publish(ctx, request)
	if err != nil {
		return Result{}, err
	}
	result := resultOf(reply.GetReached())
	result.Position = reply.GetPosition()
	result.Outdated = reply.GetOutdated()
	result.Arrived = reply.GetArrived()
	return result, nil
}

// Post sends a message to one connection of any stage. Unlike [Client.Publish], it fails unless the connection accepts
// the message, for example with [ErrGone] or [ErrTooSlow].
func (c *Client) Post(ctx context.Context, connectionID string, message any, options ...Option) error {
	if ctx == nil {
		return nilContext()
	}
	request, err := requestOf(message, options)
	if err != nil {
		return err
	}
	if request.TtlS != 0 || request.WaitMaxMs != 0 || request.ArrivalWaitMs != 0 || request.Ends || request.Event != "" || request.Version != 0 || request.Writer != "" {
		return invalid(errors.New("a post takes only the options Key and WaitFor"))
	}
	post := &pb.PostToConnectionRequest{
		ConnectionId:   connectionID,
		Payload:        &pb.PostToConnectionRequest_Text{Text: request.GetText() + request.GetJson()},
		WaitFor:        request.WaitFor,
		IdempotencyKey: request.IdempotencyKey,
	}
	if binary, ok := message.(Binary); ok {
		post.Payload = &pb.PostToConnectionRequest_Binary{Binary: binary}
	}
	if _, ok := message.(PlainText); ok {
		ctx = withHeader(ctx, dataTypeHeader, "text")
	}
	_, err = c.Connections.PostToConnection(ctx, post)
	return err
}

func requestOf(message any, options []Option) (*pb.PublishRequest, error) {
	request := &pb.PublishRequest{IdempotencyKey: rand.Text()}
	switch message := message.(type) {
	case Text:
		request.Payload = &pb.PublishRequest_Text{Text: string(message)}
	case PlainText:
		request.Payload = &pb.PublishRequest_Text{Text: string(message)}
	case Binary:
		request.Payload = &pb.PublishRequest_Binary{Binary: message}
	default:
		text, err := jsonOf(message)
		if err != nil {
			return nil, invalid(err)
		}
		request.Payload = &pb.PublishRequest_Json{Json: text}
	}
	for _, option := range options {
		if option == nil {
			return nil, mistake("an option is nil")
		}
		option(request)
	}
	return request, nil
}
