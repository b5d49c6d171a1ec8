package kvdb

import (
	"context"
	"net/http"
	"slices"
	"time"
)

const (
	// The shortest time between two searches for the holder that a response has named.
	searchInterval = 5 * time.Second
	searchTimeout  = 2 * time.Second
	// How long searches skip a server that has failed. It may pass /readyz and still fail calls.
	avoidFailedFor = 30 * time.Second
)

// observe searches in the background for the holder that executed a write, unless that is the server itself.
func (c *Client) observe(origin *server, holder string) {
	if id := origin.peerID.Load(); holder == "" || len(c.servers) == 1 || (id != nil && *id == holder) {
		return
	}
	due, next := c.nextSearch.Load(), time.Now().Add(searchInterval)
	if (due != nil && time.Now().Before(*due)) || !c.nextSearch.CompareAndSwap(due, &next) {
		return
	}
	go func() {
		if c.identify(origin) == holder {
			return
		}
		for index, server := range c.servers {
			go func() {
				if server == origin || c.identify(server) != holder {
					return
				}
				if at := server.failedAt.Load(); at == nil || time.Since(*at) >= avoidFailedFor {
					c.current.CompareAndSwap(int32(slices.Index(c.servers, origin)), int32(index))
				}
			}()
		}
	}()
}

// identify returns the peer id of a server that is a ready member of this fleet, or else "".
func (c *Client) identify(server *server) (id string) {
	ctx, cancel := context.WithTimeout(context.Background(), searchTimeout)
	defer cancel()
	_ = c.attempt(ctx, server, call{method: http.MethodGet, route: "/readyz"}, whole(func(header http.Header, _ []byte) error {
		id = header.Get("kvdb-served-by")
		server.peerID.Store(&id)
		return nil
	}))
	return id
}

// A write with a precondition never moves the client: a lock alone gains nothing from that.
func (c call) hasPrecondition() bool {
	return c.header.Get("If-Match") != "" || c.header.Get("If-None-Match") != ""
}
