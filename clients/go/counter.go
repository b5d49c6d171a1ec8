package kvdb

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
)

// Counter returns a counter's value, which is 0 before the first add.
func (c *Client) Counter(ctx context.Context, key string, options ...Option) (int64, error) {
	var value int64
	err := c.readKey(ctx, http.MethodGet, "counters", key, options, func(_ http.Header, body []byte) error {
		var found struct{ Value *int64 }
		if json.Unmarshal(body, &found) != nil || found.Value == nil {
			return errNotKvdb
		}
		value = *found.Value
		return nil
	})
	return value, err
}

// Add adds to a counter, or subtracts a negative amount. Adds on disconnected nodes all count.
func (c *Client) Add(ctx context.Context, key string, amount int64, options ...Option) (Result, error) {
	params, err := collect(options, writeOptions)
	if err != nil {
		return Result{}, err
	}
	params.Set("key", key)
	return c.write(ctx, post("counters", params, fmt.Appendf(nil, `{"add":%d}`, amount)))
}
