//go:build !linux && !darwin

package conclave

import "time"

var processStart = time.Now()

// readSystemClock uses Go's monotonic clock, which counts a suspend on Windows.
func readSystemClock() instant { return instant(time.Since(processStart)) }
