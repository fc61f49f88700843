package conclave

import "golang.org/x/sys/unix"

const clockWithSuspend = unix.CLOCK_MONOTONIC_RAW
