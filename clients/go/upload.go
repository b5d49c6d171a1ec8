package kvdb

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"strconv"
	"time"
)

const (
	// Before an upload resumes, its server hashes up to 16 GiB. Probes detect a frozen server sooner.
	uploadResponseTimeout = 10 * time.Minute
	// More than a server's disk or quota can have left after it has refused a chunk.
	probeBytes = 8 << 20
)

// Uploaded is a stored file.
type Uploaded struct {
	// ID is the id of the new version.
	ID     string `json:"id"`
	Length int64  `json:"length"`
	// SHA256 is the hash of its content, in hex.
	SHA256 string `json:"sha256"`
	// Resumed is the number of bytes that an earlier attempt or call had stored.
	Resumed int64 `json:"resumed"`
	// Dot is the dot of the write that finished the file, for [At].
	Dot string `json:"dot"`
}

// PutFile stores the file at path, which can have up to 16 GiB, and replaces the versions that the server has. Concurrent
// puts keep both versions. It resumes an interrupted upload whose stored chunks match the file, and fails if the file's
// length or modification time changes meanwhile. It takes [Durability].
func (c *Client) PutFile(ctx context.Context, key, path string, options ...Option) (Uploaded, error) {
	return c.putFile(ctx, key, options, func() (io.Reader, func() error, error) {
		file, err := os.Open(path)
		return file, file.Close, err
	})
}

// PutFileFrom is like [Client.PutFile], for the remaining bytes of a reader. A reader that cannot seek, such as a pipe, is sent
// only once, and one of its reads may still be waiting when a failed call returns.
func (c *Client) PutFileFrom(ctx context.Context, key string, reader io.Reader, options ...Option) (Uploaded, error) {
	return c.putFile(ctx, key, options, func() (io.Reader, func() error, error) {
		return reader, func() error { return nil }, nil
	})
}

func (c *Client) putFile(ctx context.Context, key string, options []Option, open func() (io.Reader, func() error, error)) (Uploaded, error) {
	params, err := collect(options, "durability")
	if err != nil {
		return Uploaded{}, err
	}
	params.Set("key", key)
	u := &upload{client: c, offset: -1, outcome: NotWritten}
	u.call = call{method: http.MethodPut, route: "files", params: params, responseTimeout: uploadResponseTimeout, progress: &u.offset}
	// Queued calls have no open file.
	defer c.takeSlot(ctx, u.call)()
	u.call.urgent = true
	reader, closeReader, err := open()
	if err != nil {
		return Uploaded{}, unreadable(err)
	}
	defer closeReader()
	if u.source, err = newSource(reader); err != nil {
		return Uploaded{}, unreadable(err)
	}
	return u.run(ctx)
}

func unreadable(err error) *Error {
	return invalid("cannot read the source, so the file was not stored: %w", err)
}

// offer is the start of a file that an unfinished upload has stored.
type offer struct {
	ID, SHA256 string
	Offset     int64
}

// upload is a put of a file. The file can exist only after an attempt has sent the end of its body. The next one
// must then resume it, since a new upload would replace the writes in between.
type upload struct {
	client *Client
	call   call
	source *source
	// offset is where the latest body began.
	offset int64
	// isSpent means that the source cannot be sent again.
	isSpent bool
	outcome Outcome
	// unanswered is the failure of an attempt that may have stored the file.
	unanswered *Error
	result     Uploaded
}

func (u *upload) run(ctx context.Context) (Uploaded, error) {
	refusals := 0
	err := u.client.retry(ctx, u.call, func(server *server) (*Error, bool) {
		err := u.attempt(ctx, server)
		// Another member may have space, but waiting will hardly free enough for a file.
		if err != nil && (err.Code == "disk_full" || err.Code == "history_full") {
			refusals++
		}
		return err, !u.isSpent && u.outcome != Written && refusals < len(u.client.servers)
	})
	if err == nil {
		return u.result, nil
	}
	if err.Outcome = u.outcome; err.Outcome != NotWritten {
		err.cause = fmt.Errorf("%w; the file may have been stored", err.cause)
	}
	return Uploaded{}, err
}

// withLength returns the put, which announces a length unless that is unknown.
func (u *upload) withLength(length int64) call {
	request := u.call
	request.params = maps.Clone(request.params)
	if length != unknownLength {
		request.params.Set("length", strconv.FormatInt(length, 10))
	}
	return request
}

func (u *upload) prepare(ctx context.Context, server *server, length int64) ([]offer, *Error) {
	request := u.withLength(length)
	request.method = http.MethodPost
	request.route = "uploads"
	var offers struct{ Uploads []offer }
	err := u.client.attempt(ctx, server, request, whole(func(_ http.Header, body []byte) error {
		if json.Unmarshal(body, &offers) != nil || offers.Uploads == nil {
			return errNotKvdb
		}
		return nil
	}))
	return offers.Uploads, err
}

func (u *upload) attempt(ctx context.Context, server *server) *Error {
	offers, failure := u.prepare(ctx, server, u.source.length)
	if failure != nil {
		return failure
	}
	bound, cancel := u.client.bind(ctx)
	resumed, err := u.source.match(bound, offers)
	cancel(nil)
	if err != nil {
		return unreadable(err)
	}
	if u.unanswered != nil && resumed.ID == "" {
		u.isSpent = true
		return u.unanswered
	}
	request := u.withLength(u.source.length)
	if u.offset = resumed.Offset; resumed.ID != "" {
		request.params.Set("resume", resumed.ID)
		request.params.Set("offset", strconv.FormatInt(resumed.Offset, 10))
		request.params.Set("sha256", resumed.SHA256)
	}
	content := &uploadBody{source: u.source}
	request.stream = content
	failure = u.client.attempt(ctx, server, request, whole(func(_ http.Header, body []byte) error {
		if json.Unmarshal(body, &u.result) != nil || u.result.ID == "" {
			return errNotKvdb
		}
		return nil
	}))
	sent := content.stop()
	u.isSpent = sent.hasBegun && u.source.length == unknownLength
	switch {
	case failure == nil:
	case sent.end == io.EOF:
		if failure.Outcome != NotWritten {
			u.outcome = failure.Outcome
			u.unanswered = failure
		}
	case sent.end != nil:
		return unreadable(sent.end)
	case u.isSpent && failure.Code == "" && failure.Retry:
		// A server that refuses a chunk closes the connection, which can lose its response.
		if _, refusal := u.prepare(ctx, server, sent.bytes+probeBytes); refusal != nil && refusal.Code != "" {
			return refusal
		}
	}
	return failure
}
