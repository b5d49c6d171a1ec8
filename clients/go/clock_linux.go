package kvdb

import (
	"syscall"
	"time"
	"unsafe"
)

func bootTime() time.Duration {
	const clockBoottime = 7
	var now syscall.Timespec
	if _, _, errno := syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&now)), 0); errno != 0 {
		return wallTime()
	}
	return time.Duration(now.Nano())
}
