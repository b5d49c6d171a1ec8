package kvdb

import (
	"context"
	"net/http"
)

const (
	// Further calls of a lane queue, so that a burst uses up neither file descriptors nor a server's connections.
	maxLaneCalls = 256
	// Large requests also compete for the link and for a server's memory.
	maxLaneUploads = 32
)

// lane is what a call waits for at its server. A call never queues behind those of another lane.
type lane struct {
	isChange, isUpload, isTransfer, hasPrecondition bool
	durability                                      string
	stale, confirmed, at                            bool
}

func (c call) lane() lane {
	return lane{
		isChange: c.isChange(), isUpload: len(c.body) > uploadStepBytes, hasPrecondition: c.hasPrecondition(),
		isTransfer: c.route == "files" && c.method != http.MethodDelete,
		durability: c.params.Get("durability"),
		stale:      c.params.Has("stale"), confirmed: c.params.Has("confirmed"), at: c.params.Has("at"),
	}
}

func (c *Client) slots(id lane) chan struct{} {
	slots, found := c.lanes.Load(id)
	if !found {
		size := maxLaneCalls
		if id.isUpload || id.isTransfer {
			size = maxLaneUploads
		}
		slots, _ = c.lanes.LoadOrStore(id, make(chan struct{}, size))
	}
	return slots.(chan struct{})
}

// takeSlot waits until an attempt can start. If the call ends first, it returns without a slot, and the attempt fails unsent.
func (c *Client) takeSlot(ctx context.Context, call call) (release func()) {
	if call.urgent {
		return func() {}
	}
	slots := c.slots(call.lane())
	select {
	case slots <- struct{}{}:
		return func() { <-slots }
	case <-ctx.Done():
	case <-c.life.Done():
	case <-call.deadline.passed():
	}
	return func() {}
}
