// Command slow-sync runs a program and delays each of its fsync and fdatasync calls, as a cloud disk would.
//
//	slow-sync 5ms PROGRAM [ARGUMENT...]
//
// It installs a seccomp filter and then becomes the program. A child process receives the filtered calls and lets each
// continue after the delay (see seccomp_unotify(2)). Unlike LD_PRELOAD this reaches Go programs, and unlike ptrace it
// leaves all other system calls alone. It needs Linux 5.5.
package main

import (
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"time"
	"unsafe"
)

// From linux/prctl.h and linux/seccomp.h.
const (
	setNoNewPrivileges = 38
	setModeFilter      = 1
	flagSpecAllow      = 1 << 2
	flagNewListener    = 1 << 3
	returnNotify       = 0x7fc00000
	returnAllow        = 0x7fff0000
	ioctlReceive       = 0xc0502100
	ioctlSend          = 0xc0182101
	flagContinue       = 1
)

// superviseFlag takes the place of the program in the child, which inherits the listener as listenerFD.
const (
	superviseFlag = "--supervise"
	listenerFD    = 3
)

type notification struct {
	id uint64
	_  [72]byte
}

type response struct {
	id    uint64
	_     [12]byte
	flags uint32
}

// The filter and the child's death signal belong to one thread, which must be the one that calls exec.
func init() { runtime.LockOSThread() }

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: slow-sync DELAY PROGRAM [ARGUMENT...]")
	}
	delay, err := time.ParseDuration(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	if os.Args[2] == superviseFlag {
		log.Fatal(supervise(delay))
	}
	log.Fatal(run(delay, os.Args[2:]))
}

// run returns only if it fails.
func run(delay time.Duration, command []string) error {
	program, err := exec.LookPath(command[0])
	if err != nil {
		return err
	}
	listener, err := filterSyncs()
	if err != nil {
		return fmt.Errorf("cannot install the seccomp filter: %w", err)
	}
	child := exec.Command("/proc/self/exe", delay.String(), superviseFlag)
	child.ExtraFiles, child.Stderr = []*os.File{listener}, os.Stderr
	child.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := child.Start(); err != nil {
		return err
	}
	return syscall.Exec(program, command, os.Environ())
}

func filterSyncs() (*os.File, error) {
	seccomp, known := map[string]uintptr{"amd64": 317, "arm64": 277}[runtime.GOARCH]
	if !known {
		return nil, errors.ErrUnsupported
	}
	if _, _, errno := syscall.Syscall6(syscall.SYS_PRCTL, setNoNewPrivileges, 1, 0, 0, 0, 0); errno != 0 {
		return nil, errno
	}
	filter := []syscall.SockFilter{
		{Code: syscall.BPF_LD | syscall.BPF_ABS}, // Loads the call's number.
		{Code: syscall.BPF_JMP | syscall.BPF_JEQ, K: syscall.SYS_FSYNC, Jt: 2},
		{Code: syscall.BPF_JMP | syscall.BPF_JEQ, K: syscall.SYS_FDATASYNC, Jt: 1},
		{Code: syscall.BPF_RET, K: returnAllow},
		{Code: syscall.BPF_RET, K: returnNotify},
	}
	program := syscall.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	fd, _, errno := syscall.Syscall(seccomp, setModeFilter, flagNewListener|flagSpecAllow, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return nil, errno
	}
	return os.NewFile(fd, "seccomp listener"), nil
}

// supervise delays concurrent calls independently. Each blocks a thread of the program, which bounds their number.
func supervise(delay time.Duration) error {
	for {
		var call notification
		_, _, errno := syscall.Syscall(syscall.SYS_IOCTL, listenerFD, ioctlReceive, uintptr(unsafe.Pointer(&call)))
		switch errno {
		case 0:
			go resumeAfter(delay, call.id)
		case syscall.EINTR, syscall.ENOENT:
		default:
			return fmt.Errorf("cannot receive a system call: %w", errno)
		}
	}
}

func resumeAfter(delay time.Duration, id uint64) {
	// time.Sleep can overshoot by a millisecond.
	rest := syscall.NsecToTimespec(delay.Nanoseconds())
	for errors.Is(syscall.Nanosleep(&rest, &rest), syscall.EINTR) {
	}
	// This fails if a signal interrupted the call, which then arrives again.
	reply := response{id: id, flags: flagContinue}
	_, _, _ = syscall.Syscall(syscall.SYS_IOCTL, listenerFD, ioctlSend, uintptr(unsafe.Pointer(&reply)))
}
