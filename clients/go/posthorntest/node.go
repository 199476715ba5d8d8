//go:build unix

// Kills, freezes, drains and restarts single nodes.

package posthorntest

import (
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// A Node is one process of a cluster. Call its methods from the test's goroutine.
type Node struct {
	// The URL for clients of the hub.
	HubURL string
	// The addresses for clients, for backends, and for metrics.
	Edge, API, Admin string

	cluster *Cluster
	config  string
	// Set after a restart, and closed when that process has ended.
	ended     chan struct{}
	restarted *exec.Cmd
}

// Kill ends the node as a crash would.
func (n *Node) Kill() {
	n.cluster.t.Helper()
	n.stop(syscall.SIGKILL)
}

// Drain shuts the node down in order, and waits until it has ended.
func (n *Node) Drain() {
	n.cluster.t.Helper()
	n.stop(syscall.SIGTERM)
}

// Freeze suspends the node. Its sockets stay open, but nothing answers.
func (n *Node) Freeze() {
	n.cluster.t.Helper()
	n.cluster.must(n.signal(syscall.SIGSTOP))
}

// Thaw lets a frozen node continue, and waits until it is ready.
func (n *Node) Thaw() {
	n.cluster.t.Helper()
	n.cluster.must(n.signal(syscall.SIGCONT))
	n.awaitReady()
}

// Restart starts a node that was killed or drained, and waits until it is ready.
func (n *Node) Restart() {
	n.cluster.t.Helper()
	if _, err := n.pid(); err == nil {
		n.cluster.t.Fatalf("posthorntest: the node at %s is running: call Kill or Drain before Restart", n.API)
	}
	command := n.cluster.command("serve", "--config", n.config, "--end-with-stdin")
	command.Env = append(command.Environ(), "AWS_EC2_METADATA_DISABLED=true")
	_, err := command.StdinPipe()
	n.cluster.must(err)
	n.cluster.must(command.Start())
	ended := make(chan struct{})
	n.restarted, n.ended = command, ended
	go func() {
		_ = command.Wait()
		close(ended)
	}()
	n.awaitReady()
}

// Metric returns the sum of the node's series that begin with a prefix, such as "posthorn_publishes_total".
func (n *Node) Metric(prefix string) (sum float64) {
	n.cluster.t.Helper()
	text, err := n.get("/metrics", n.cluster.timeout)
	n.cluster.must(err)
	for line := range strings.Lines(text) {
		if strings.HasPrefix(line, prefix) {
			value, err := strconv.ParseFloat(strings.TrimSpace(line[strings.LastIndex(line, " "):]), 64)
			n.cluster.must(err)
			sum += value
		}
	}
	return sum
}

func (n *Node) awaitReady() {
	n.cluster.t.Helper()
	n.cluster.await("the node at "+n.API+" to be ready", func() bool {
		if n.restarted != nil && n.hasEnded(0) {
			n.cluster.t.Fatalf("posthorntest: the node at %s has ended: see its log below", n.API)
		}
		_, err := n.get("/readyz", time.Second)
		return err == nil
	})
}

func (n *Node) get(path string, timeout time.Duration) (string, error) {
	client := http.Client{Timeout: timeout, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Get("http://" + n.Admin + path)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s: %s", path, response.Status)
	}
	body, err := io.ReadAll(response.Body)
	return string(body), err
}

func (n *Node) stop(signal syscall.Signal) {
	n.cluster.t.Helper()
	pid, err := n.pid()
	n.cluster.must(err)
	n.cluster.must(syscall.Kill(pid, signal))
	n.cluster.await("the node at "+n.API+" to end", func() bool { return n.hasEnded(pid) })
}

func (n *Node) hasEnded(pid int) bool {
	if n.restarted == nil {
		// `posthorn dev` collects the process only once its ports and files are free.
		return syscall.Kill(pid, 0) != nil
	}
	select {
	case <-n.ended:
		return true
	default:
		return false
	}
}

func (n *Node) end() {
	if n.signal(syscall.SIGKILL) == nil && n.restarted != nil {
		<-n.ended
	}
}

func (n *Node) signal(signal syscall.Signal) error {
	pid, err := n.pid()
	if err != nil {
		return err
	}
	return syscall.Kill(pid, signal)
}

// pid finds the node only among the processes that this cluster has started.
func (n *Node) pid() (int, error) {
	if n.restarted != nil {
		if pid := n.restarted.Process.Pid; !n.hasEnded(pid) {
			return pid, nil
		}
		return 0, fmt.Errorf("the node at %s is not running", n.API)
	}
	parent := strconv.Itoa(n.cluster.dev.Process.Pid)
	found, err := exec.Command("pgrep", "-P", parent, "-f", filepath.Base(n.config)).Output()
	if err != nil {
		return 0, fmt.Errorf("the node at %s is not running, or pgrep is missing: %w", n.API, err)
	}
	return strconv.Atoi(strings.TrimSpace(string(found)))
}
