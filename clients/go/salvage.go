package kvdb

import (
	"context"
	"encoding/json"
	"net/http"
	"net/url"
)

// SalvageFile is a file with the values that a repair or a rollback has removed from a database. "kvdb import" reads it.
type SalvageFile struct {
	Name string `json:"name"`
	// Path is on the server's machine.
	Path     string `json:"path"`
	Database string `json:"database"`
	Bytes    int64  `json:"bytes"`
}

// SalvageFiles lists the server's salvage files that no user has dismissed, for all its databases.
func (c *Client) SalvageFiles(ctx context.Context) ([]SalvageFile, error) {
	return c.askForFiles(ctx, call{method: http.MethodGet, route: "/v1/salvage"})
}

// DismissSalvage ends the health condition of the file with this name or path, and returns the remaining files.
// The file is kept, and repeating the call is safe.
func (c *Client) DismissSalvage(ctx context.Context, file string) ([]SalvageFile, error) {
	request := call{method: http.MethodPost, route: "/v1/salvage/dismiss", params: url.Values{"file": {file}}}
	request.effect = "the file may have been dismissed"
	return c.askForFiles(ctx, request)
}

func (c *Client) askForFiles(ctx context.Context, request call) ([]SalvageFile, error) {
	if len(c.servers) > 1 {
		return nil, invalid("each node has its own salvage files; use a client with one server")
	}
	request.repeat, request.urgent = ifNotReady, true
	var response struct{ Files []SalvageFile }
	err := c.fetch(ctx, request, func(_ http.Header, body []byte) error {
		if json.Unmarshal(body, &response) != nil || response.Files == nil {
			return errNotKvdb
		}
		return nil
	})
	return response.Files, err
}
