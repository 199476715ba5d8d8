//go:build unix && !linux

// Only Linux can end a process with its parent.

package posthorntest

import "os/exec"

func endWithTest(*exec.Cmd) {}
