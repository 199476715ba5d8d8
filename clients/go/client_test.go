// Each method of the client, at a real node.

package posthorn_test

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"posthorn"
	"posthorn/posthorntest"
	pb "posthorn/posthornv1"
)

func inGroups(groups ...string) posthorntest.Claims {
	return posthorntest.Claims{"webpubsub.group": groups}
}

// value lets a test write `value(broker.Publish(…))(t)`.
func value[T any](result T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		succeeds(t, err)
		return result
	}
}

func errorOf[T any](_ T, err error) error { return err }

func succeeds(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func equal[T comparable](t testing.TB, got, wanted T) {
	t.Helper()
	if got != wanted {
		t.Fatalf("got %v, but wanted %v", got, wanted)
	}
}

// fails checks that the error matches all wanted errors, and says that its outcome is unknown only if that is wanted.
func fails(t testing.TB, err error, wanted ...error) {
	t.Helper()
	for _, target := range append(wanted, posthorn.ErrOutcomeUnknown) {
		if errors.Is(err, target) != slices.Contains(wanted, target) {
			t.Fatalf("got %v, but wanted %q", err, wanted)
		}
	}
}

func eventually(t testing.TB, what string, holds func() bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !holds(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) || t.Failed() {
			t.Fatalf("gave up waiting for %s", what)
		}
	}
}

func dial(t testing.TB, config posthorn.Config) *posthorn.Client {
	t.Helper()
	broker := value(posthorn.Dial(config))(t)
	t.Cleanup(func() { _ = broker.Close() })
	return broker
}

func TestMessagesReachTheirAudience(t *testing.T) {
	cluster := posthorntest.Start(t, posthorntest.Options{})
	ctx, broker := t.Context(), cluster.Broker()
	ann, ben := cluster.Connect("ann"), cluster.Connect("ben")
	room := posthorn.Group("room")

	equal(t, value(broker.AddToGroups(ctx, posthorn.Everyone().Where("userId eq 'ben'"), "other"))(t), posthorn.Result{Accepted: 1})
	equal(t, value(broker.AddToGroups(ctx, posthorn.Everyone(), "room"))(t), posthorn.Result{Accepted: 2})
	equal(t, value(broker.Publish(ctx, room, Item{Name: "tea"}))(t), posthorn.Result{Accepted: 2})
	equal(t, ann.Expect(Item{Name: "tea"}).DataType, "json")
	equal(t, ben.Expect(Item{Name: "tea"}).Group, "room")

	value(broker.Publish(ctx, room.Except(ben.ConnectionID), posthorn.Text("1"), posthorn.TTL(time.Minute)))(t)
	equal(t, ann.Expect("1").DataType, "text")
	value(broker.SetTags(ctx, posthorn.User("ben"), map[string]string{"plan": "pro"}))(t)
	value(broker.Publish(ctx, room.Where("tags/plan eq 'pro'").Where("userId ne null"), posthorn.Binary{0xff}))(t)
	equal(t, ben.Expect([]byte{0xff}).DataType, "binary")

	value(broker.RemoveFromGroups(ctx, posthorn.User("ann"), "room"))(t)
	value(broker.Publish(ctx, room, "for ben", posthorn.WaitMax(500*time.Millisecond)))(t)
	ben.Expect("for ben")
	for range 2 {
		succeeds(t, broker.Post(ctx, ann.ConnectionID, Item{Name: "once"}, posthorn.Key("k"), posthorn.WaitFor(pb.WaitFor_WAIT_FOR_ANSWERED)))
	}
	ann.Expect(Item{Name: "once"})
	fails(t, broker.Post(ctx, ann.ConnectionID, "other", posthorn.Key("k")), posthorn.ErrInvalid)

	// A request of the stubs gets a new key each time.
	request := &pb.PublishRequest{Audience: broker.Audience(room), Payload: &pb.PublishRequest_Text{Text: "twice"}}
	for range 2 {
		value(broker.Groups.Publish(ctx, request))(t)
		ben.Expect("twice")
	}

	watch := value(broker.Groups.WatchMembers(ctx, &pb.WatchMembersRequest{Audience: broker.Audience(posthorn.User("ann"))}))(t)
	equal(t, len(value(watch.Recv())(t).GetMembers().GetMembers()), 1)
	value(broker.CloseConnections(ctx, posthorn.User("ann"), 4001, "banned"))(t)
	equal(t, ann.ExpectClosed(), 4001)
	equal(t, value(watch.Recv())(t).GetLeft().GetConnectionId(), ann.ConnectionID)
	err := broker.Post(ctx, ann.ConnectionID, "late")
	fails(t, err, posthorn.ErrGone)
	equal(t, status.Code(err), codes.NotFound)

	// On a slow machine, an attempt to send a huge message could time out, with an unknown outcome.
	config := cluster.Config()
	config.AttemptTimeout = time.Minute
	config.Timeout = time.Minute
	broker = dial(t, config)
	for _, err := range []error{
		broker.Post(ctx, ben.ConnectionID, 1, posthorn.Ends()),
		errorOf(broker.Publish(ctx, posthorn.Audience{}, "nobody")),
		errorOf(broker.Publish(ctx, posthorn.User(""), "nobody")),
		errorOf(broker.Publish(ctx, room, make(chan int))),
		errorOf(broker.Publish(ctx, room, posthorn.Text("\xff"))),
		errorOf(broker.Publish(ctx, room, strings.Repeat("x", 140_000))),
		errorOf(broker.Publish(ctx, room, strings.Repeat("x", 5_000_000))),
		errorOf(broker.Publish(ctx, room, posthorn.Text(strings.Repeat("x", 30_000_000)))),
		errorOf(broker.Publish(ctx, room.Where("(("), 1)),
		errorOf(broker.In("dev", "other").Publish(ctx, room, 1)),
	} {
		fails(t, err, posthorn.ErrInvalid)
	}
	succeeds(t, broker.Close())
	fails(t, broker.Post(ctx, ben.ConnectionID, 1), posthorn.ErrClosed)
}

func TestAHistoryIsReadAcrossPages(t *testing.T) {
	cluster := posthorntest.Start(t, posthorntest.Options{})
	ctx, broker, story := t.Context(), cluster.Broker(), posthorn.Group("history-1")
	var positions []string
	// A page has at most 256 KiB.
	for number := range 4 {
		positions = append(positions, value(broker.Publish(ctx, story, []any{number, strings.Repeat("x", 100_000)}))(t).Position)
	}
	for range 2 {
		value(broker.Publish(ctx, story, []int{4}, posthorn.Ends(), posthorn.Key("end")))(t)
	}
	fails(t, errorOf(broker.Publish(ctx, story, 5)), posthorn.ErrHistoryEnded)
	read := func(after string) (numbers []any, err error) {
		for message, err := range broker.History(ctx, story, after) {
			if err != nil {
				return nil, err
			}
			var parts []any
			succeeds(t, message.Decode(&parts))
			numbers = append(numbers, parts[0])
		}
		return numbers, nil
	}
	equal(t, fmt.Sprint(value(read(""))(t)), "[0 1 2 3 4]")
	equal(t, fmt.Sprint(value(read(positions[2]))(t)), "[3 4]")
	succeeds(t, broker.DeleteHistory(ctx, story))
	equal(t, len(value(read(""))(t)), 0)
	fails(t, errorOf(read(positions[0])), posthorn.ErrPositionLost)
}

func TestANodeWithTLSAcceptsTheRightToken(t *testing.T) {
	cluster := posthorntest.Start(t, posthorntest.Options{})
	file, token := filepath.Join(cluster.Folder, "node-0.yaml"), rand.Text()
	cluster.Nodes[0].Kill()
	secured := strings.NewReplacer(
		"insecure: true, allow_anonymous: true", "tls: { cert_file: edge.pem, key_file: edge.key }",
		"connections_api: anyone", "",
		"permissions:", fmt.Sprintf("token_sha256: ['%x'], permissions:", sha256.Sum256([]byte(token))),
	).Replace(string(value(os.ReadFile(file))(t)))
	succeeds(t, os.WriteFile(file, []byte(secured), 0o600))
	cluster.Nodes[0].Restart()
	trusted := &tls.Config{RootCAs: x509.NewCertPool()}
	trusted.RootCAs.AppendCertsFromPEM(value(os.ReadFile(filepath.Join(cluster.Folder, "ca.pem")))(t))
	publish := func(config posthorn.Config) error {
		config.Nodes, config.API, config.Stage = cluster.Config().Nodes, "dev", "dev"
		return errorOf(dial(t, config).Publish(t.Context(), posthorn.Everyone(), 1))
	}

	succeeds(t, publish(posthorn.Config{TLS: trusted, Token: token + "\n"}))
	succeeds(t, publish(posthorn.Config{TLS: trusted, TokenFunc: func(context.Context) (string, error) { return token, nil }}))
	fails(t, publish(posthorn.Config{TLS: trusted, Token: "wrong"}), posthorn.ErrDenied)
	fails(t, publish(posthorn.Config{TLS: trusted, TokenFunc: func(context.Context) (string, error) { return "", os.ErrNotExist }}), os.ErrNotExist)
	failsAtOnce(t, patient(cluster.Nodes[0].API), "requires TLS")

	tokenFile := filepath.Join(t.TempDir(), "token")
	succeeds(t, os.WriteFile(tokenFile, []byte("outdated"), 0o600))
	rotating := dial(t, posthorn.Config{
		Nodes: cluster.Config().Nodes, API: "dev", Stage: "dev",
		TokenFile: tokenFile, CAFile: filepath.Join(cluster.Folder, "ca.pem"),
	})
	fails(t, errorOf(rotating.Publish(t.Context(), posthorn.Everyone(), 1)), posthorn.ErrDenied)
	succeeds(t, os.WriteFile(tokenFile, []byte(token+"\n"), 0o600))
	succeeds(t, errorOf(rotating.Publish(t.Context(), posthorn.Everyone(), 1)))

	err := publish(posthorn.Config{TLS: &tls.Config{}, Token: token})
	fails(t, err, posthorn.ErrUnavailable)
	if !strings.Contains(err.Error(), "unknown authority") || errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("an untrusted certificate must fail at once, and with its cause: %v", err)
	}
}

func TestAnInvalidConfigurationNamesAllMistakes(t *testing.T) {
	_, err := posthorn.Dial(posthorn.Config{Nodes: []string{"127.0.0.1:1", "http://localhost:1", "localhost"}, Timeout: time.Hour})
	equal(t, fmt.Sprint(err), `posthorn: Config.Nodes[1] must be host:port, but is "http://localhost:1"
posthorn: Config.Nodes[2] must be host:port, but is "localhost"
posthorn: Config.Timeout must be between 0 and 100 s, because keys last two minutes`)
}
