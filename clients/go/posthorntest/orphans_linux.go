// Ends the cluster if the test's process dies without its cleanup, as after a timeout.

package posthorntest

import (
	"os/exec"
	"syscall"
)

func endWithTest(command *exec.Cmd) {
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
}
