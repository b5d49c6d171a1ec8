package kvdb

import (
	"testing"
	"time"
)

func TestSuspendEndsALeaseAndAClockStepOnlyRenewsIt(t *testing.T) {
	stepped, suspended := readClocks(), readClocks()
	if stepped.boot <= 0 || stepped.boot > stepped.wall/2 {
		t.Errorf("the boot clock reads %v", stepped.boot)
	}
	stepped.wall -= 2 * time.Hour
	suspended.boot -= 2 * time.Hour
	if elapsed(stepped) > time.Hour || elapsedAtMost(stepped) < time.Hour || elapsed(suspended) < time.Hour {
		t.Error(elapsed(stepped), elapsedAtMost(stepped), elapsed(suspended))
	}
}
