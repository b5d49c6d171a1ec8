package kvdb

import (
	"context"
	"net/http"
	"slices"
	"time"
)

// race sends a write with a request id to several members, as Happy Eyeballs (RFC 8305) does with connections.
//
// It also goes to the next server once the one before has failed, or has had its head start. Each server gets attempts until
// one of them has a result, and the client stays with that server.
func (c *Client) race(ctx context.Context, write call, headStart time.Duration) (Result, error) {
	type reply struct {
		server *server
		result Result
		err    *Error
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	first, began := c.current.Load(), time.Now()
	servers := slices.Concat(c.servers[first:], c.servers[:first])
	replies := make(chan reply, len(servers))
	attempts := func(server *server, write call, failed func()) {
		for pauses := (backoff{20 * time.Millisecond, time.Second}); ; write.began = began {
			var result Result
			err := c.attempt(ctx, server, write, whole(func(_ http.Header, body []byte) error { return result.parse(body) }))
			// Only the first server can refuse the write, since another may just not know the token.
			if err == nil || err.Code == "condition_failed" || (server == servers[0] && !err.Retry) {
				replies <- reply{server, result, err}
				return
			}
			if failed(); !sleep(ctx, pauses.next()) {
				return
			}
		}
	}
	go func(write call) {
		for _, server := range servers {
			turn, failed := context.WithTimeout(ctx, headStart)
			go attempts(server, write, failed)
			if <-turn.Done(); ctx.Err() != nil {
				return
			}
			write.began = began
		}
	}(write)
	select {
	case <-ctx.Done():
		return Result{}, invalid("no server confirmed the write: %w", context.Cause(ctx))
	case got := <-replies:
		if got.server != servers[0] {
			c.leave(servers[0], slices.Index(c.servers, got.server))
		}
		if got.err != nil {
			return Result{}, got.err
		}
		return got.result, nil
	}
}
