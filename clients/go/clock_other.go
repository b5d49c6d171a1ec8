//go:build !linux

package kvdb

import "time"

func bootTime() time.Duration { return wallTime() }
