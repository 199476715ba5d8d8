//go:build recipes

// Runs the manual's examples for Python and Node.js. The suite `clients` installs their packages, and sets the tag.

package recipes

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"

	"posthorn"
	"posthorn/posthorntest"
)

const root = "../../../.."

var interpreters = map[string]string{"py": "python3", "mjs": "node"}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func run(t *testing.T, folder, program string, arguments ...string) {
	t.Helper()
	command := exec.Command(program, arguments...)
	command.Dir = folder
	if output, err := command.CombinedOutput(); err != nil {
		t.Fatalf("%v: %v\n%s", command.Args, err, output)
	}
}

// compile runs protoc for all public files.
func compile(t *testing.T, options ...string) {
	t.Helper()
	files, err := filepath.Glob(root + "/proto/posthorn/v1/*.proto")
	must(t, err)
	run(t, ".", "python3", append(append([]string{"-m", "grpc_tools.protoc", "-I", root + "/proto"}, options...), files...)...)
}

func example(t *testing.T, name, language string, arguments ...string) *exec.Cmd {
	command := exec.CommandContext(t.Context(), interpreters[language], append([]string{root + "/docs/examples/" + name + "." + language}, arguments...)...)
	command.Stderr = os.Stderr
	if language == "py" {
		stubs := t.TempDir()
		compile(t, "--python_out", stubs, "--pyi_out", stubs, "--grpc_python_out", stubs)
		command.Env = append(command.Environ(), "PYTHONPATH="+stubs)
	}
	t.Cleanup(func() { _ = command.Wait() })
	return command
}

func TestThePublishersLoseAndRepeatNothingThroughAFrozenAndAKilledNode(t *testing.T) {
	t.Parallel()
	cluster := posthorntest.Start(t, posthorntest.Options{Nodes: 3})
	inputs, readers := map[string]io.Writer{}, map[string]*posthorntest.Client{}
	for language := range interpreters {
		readers[language] = cluster.Nodes[2].Connect(language, posthorntest.Claims{"webpubsub.group": language})
		publisher := example(t, "publisher", language, append([]string{"dev", "dev", language}, cluster.Config().Nodes...)...)
		input, err := publisher.StdinPipe()
		must(t, err)
		must(t, publisher.Start())
		inputs[language] = input
	}
	sent := 0
	// The failure happens before, or in the middle of, the next 10 publishes of each example.
	publishThrough := func(failure func()) {
		t.Helper()
		for _, input := range inputs {
			for number := range 10 {
				_, err := fmt.Fprintln(input, sent+number)
				must(t, err)
			}
		}
		failure()
		for _, reader := range readers {
			for number := range 10 {
				reader.Expect(strconv.Itoa(sent + number))
			}
		}
		sent += 10
	}
	nothing := func() {}
	publishThrough(nothing)
	// The examples call the nodes in the order of the list.
	publishThrough(cluster.Nodes[0].Freeze)
	publishThrough(nothing)
	publishThrough(cluster.Nodes[0].Thaw)
	publishThrough(cluster.Nodes[1].Kill)
	publishThrough(nothing)
}

func TestTheHandlersAnswerEvents(t *testing.T) {
	for language := range interpreters {
		t.Run(language, func(t *testing.T) {
			t.Parallel()
			handler := example(t, "handler", language, "127.0.0.1:0")
			output, err := handler.StdoutPipe()
			must(t, err)
			must(t, handler.Start())
			var port string
			_, err = fmt.Fscanf(output, "listening on port %s", &port)
			must(t, err)
			cluster := posthorntest.Start(t, posthorntest.Options{
				APIFile:  "../../testdata/apis.yaml",
				Backends: map[string]string{"backend": "http://127.0.0.1:" + port},
			})

			ann := cluster.Connect("ann")
			ann.Join("cart-ann")
			if err := ann.TryJoin("cart-ben"); err == nil || err.(*posthorntest.Rejection).Name != "Forbidden" {
				t.Errorf("ann's join of ben's cart gave %v", err)
			}
			ann.Send("greet", 1)
			ann.Expect(map[string]string{"hello": "ann"})
			_, err = cluster.Broker().Publish(t.Context(), posthorn.Group("news"), "extra")
			must(t, err)
			ann.Expect("extra")
		})
	}
}
