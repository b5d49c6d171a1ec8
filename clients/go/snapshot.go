package kvdb

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
)

// snapshot is a streamed listing. It is complete only with an end record that has the right count.
type snapshot struct {
	body  *body
	lines *bufio.Scanner
	page  []Entry
	count int
	done  bool
}

func (c *Client) listSnapshot(ctx context.Context, read call, isEarly func(Entry) bool, yield func(Entry, error) bool) error {
	s, err := c.openSnapshot(ctx, read)
	// Entries before the start have used up a part of the limit.
	for err == nil && len(s.page) > 0 && isEarly(s.page[0]) {
		s.body.Close()
		for _, entry := range s.page {
			if isEarly(entry) {
				read.params.Set("after", entry.Key)
			}
		}
		s, err = c.openSnapshot(ctx, read)
	}
	if err != nil {
		return err
	}
	defer s.body.Close()
	for ; err == nil; err = s.readPage() {
		for _, entry := range s.page {
			if !yield(entry, nil) {
				return nil
			}
		}
		if s.done {
			return nil
		}
	}
	var reported *problem
	switch {
	case ctx.Err() != nil:
		return ended(ctx)
	case c.life.Err() != nil:
		return ended(c.life)
	case errors.As(err, &reported):
		reported.Detail = "the listing is incomplete: " + reported.Detail
		return final(*reported.asError(), "", false)
	}
	c.failOver(s.body.server)
	return temporary(NotWritten, "the listing from %s is incomplete (%w); repeat it", s.body.server.url, err)
}

// openSnapshot reads the first page within the attempt, so the call is retried for as long as the caller has seen nothing.
func (c *Client) openSnapshot(ctx context.Context, read call) (s *snapshot, err error) {
	err = c.send(ctx, read, func(_ http.Header, body *body) error {
		s = &snapshot{body: body, lines: bufio.NewScanner(body)}
		s.lines.Buffer(nil, maxBodyBytes)
		err := s.readPage()
		if err != nil {
			body.Close()
		}
		return err
	})
	return s, err
}

func (s *snapshot) readPage() error {
	s.page = s.page[:0]
	for size := 0; !s.done && len(s.page) < maxPageRecords && size < maxPageBytes; size += len(s.lines.Bytes()) {
		if !s.lines.Scan() {
			return cmp.Or(s.lines.Err(), errors.New("the listing has no end record"))
		}
		if err := s.parse(s.lines.Bytes()); err != nil {
			// A failed read leaves a partial line.
			return cmp.Or(s.lines.Err(), err)
		}
	}
	if s.done {
		// Reading past the end record leaves the connection reusable.
		s.lines.Scan()
	}
	return nil
}

func (s *snapshot) parse(line []byte) error {
	var found record
	var other struct {
		Prefix string
		End    *struct{ Count int }
		Error  *problem
	}
	switch err := found.UnmarshalJSON(line); {
	case err != nil:
		return fmt.Errorf("%w; %w", err, errNotKvdb)
	case found.Key != "":
	case json.Unmarshal(line, &other) != nil:
		return errNotKvdb
	case other.Prefix != "":
		found.Key = other.Prefix + "/"
	case other.Error != nil:
		return other.Error
	case other.End != nil && other.End.Count == s.count:
		s.done = true
		return nil
	default:
		return errors.New("the listing has an unknown record, or the wrong number of records")
	}
	s.page = append(s.page, found.Entry)
	s.count++
	return nil
}
