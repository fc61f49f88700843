//go:build linux || darwin

package conclave

import "golang.org/x/sys/unix"

func readSystemClock() instant {
	var now unix.Timespec
	if err := unix.ClockGettime(clockWithSuspend, &now); err != nil {
		// Every kernel that Go supports has this clock, and no lock is safe without it.
		panic("conclave: cannot read the clock: " + err.Error())
	}
	return instant(now.Nano())
}
