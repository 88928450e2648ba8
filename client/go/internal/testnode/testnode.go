// Package testnode runs the program that FLEXLOG_PROGRAM names, for tests.
package testnode

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"flexlog"
)

// A Node is a process of `flexlog up`. It is killed at the end of its test.
type Node struct {
	Address string
	// Dir is the working directory of the node and of commands.
	Dir     string
	t       *testing.T
	process *exec.Cmd
}

// New returns a node that is not yet running. It skips the test if there is no program.
func New(t *testing.T) *Node {
	if os.Getenv("FLEXLOG_PROGRAM") == "" {
		if os.Getenv("FLEXLOG_REQUIRE_ALL") != "" {
			t.Fatal("FLEXLOG_PROGRAM is not set, and FLEXLOG_REQUIRE_ALL is")
		}
		fmt.Fprintf(os.Stderr, "SKIPPED: %s: set FLEXLOG_PROGRAM to the path of flexlog\n", t.Name())
		t.SkipNow()
	}
	node := &Node{Address: "127.0.0.1:0", Dir: t.TempDir(), t: t}
	t.Cleanup(node.Kill)
	return node
}

func (n *Node) command(arguments ...string) *exec.Cmd {
	command := exec.Command(os.Getenv("FLEXLOG_PROGRAM"), arguments...)
	command.Dir = n.Dir
	command.Env = []string{}
	command.Stderr = os.Stderr
	return command
}

// Start starts the node, and waits until it serves. A restart has the same address and data.
func (n *Node) Start(options ...string) *Node {
	common := []string{"up", "--listen", n.Address, "--http", "none", "--shards", "1", "--replicas", "1"}
	n.process = n.command(append(common, options...)...)
	// A test that times out runs no cleanup.
	n.process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	output, err := n.process.StdoutPipe()
	n.check(err)
	n.check(n.process.Start())
	line, err := bufio.NewReader(output).ReadString('\n')
	n.check(err)
	n.Address = strings.Fields(line)[1]
	return n
}

// Kill ends the node as a crash would.
func (n *Node) Kill() {
	if n.process != nil && n.process.Process != nil {
		n.check(n.process.Process.Kill())
		// The error only reports the kill.
		_ = n.process.Wait()
		n.process = nil
	}
}

// Freeze stops the node, which keeps its connections and answers nothing.
func (n *Node) Freeze() {
	n.check(n.process.Process.Signal(syscall.SIGSTOP))
	_, err := syscall.Wait4(n.process.Process.Pid, nil, syscall.WUNTRACED, nil)
	n.check(err)
}

// Thaw continues a frozen node.
func (n *Node) Thaw() {
	n.check(n.process.Process.Signal(syscall.SIGCONT))
}

// Run runs another command of the program, and returns its output.
func (n *Node) Run(arguments ...string) string {
	n.t.Helper()
	output, err := n.command(arguments...).Output()
	n.check(err)
	return strings.TrimSpace(string(output))
}

// Connect returns a client, which is closed at the end of the test, and its log of the color "orders".
func (n *Node) Connect(options *flexlog.Options) (*flexlog.Client, *flexlog.Log) {
	n.t.Helper()
	client, err := flexlog.Connect(context.Background(), n.Address, options)
	n.check(err)
	n.t.Cleanup(func() { client.Close() })
	log, err := client.Color(context.Background(), "orders")
	n.check(err)
	return client, log
}

func (n *Node) check(err error) {
	n.t.Helper()
	if err != nil {
		n.t.Fatal(err)
	}
}
