package kvdb

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
)

// CreateDatabase creates the client's database unless it exists. It needs the scope admin.
func (c *Client) CreateDatabase(ctx context.Context) error {
	return c.create(ctx, nil)
}

// CreatePartitioned is like [Client.CreateDatabase], but a key's first depth segments select one of the database's
// partitions. An existing database must have the same numbers.
func (c *Client) CreatePartitioned(ctx context.Context, partitions, depth int) error {
	return c.create(ctx, fmt.Appendf(nil, `{"partitions": %d, "partition_depth": %d}`, partitions, depth))
}

func (c *Client) create(ctx context.Context, body []byte) error {
	call := call{method: http.MethodPut, header: jsonHeader, body: body, effect: "the database may have been created"}
	return c.fetch(ctx, call, func(_ http.Header, created []byte) error {
		return json.Unmarshal(created, &struct{}{})
	})
}
