// Keeps the committed stubs equal to the .proto files.

package main

import (
	"os"
	"path/filepath"
	"testing"
)

func TestTheStubsAreCurrent(t *testing.T) {
	t.Chdir("../..")
	stubs, err := generate()
	if err != nil {
		t.Fatal(err)
	}
	for name, text := range stubs {
		if committed, _ := os.ReadFile(filepath.Join(stubFolder, name)); string(committed) != text {
			t.Errorf("%s is outdated: run `go generate -C clients/go`", name)
		}
	}
	if committed, _ := os.ReadDir(stubFolder); len(committed) != len(stubs) {
		t.Errorf("%s has %d files instead of %d: run `go generate -C clients/go`", stubFolder, len(committed), len(stubs))
	}
}
