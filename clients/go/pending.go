package kvdb

import (
	"context"
	"errors"
	"regexp"
	"strings"
	"time"
)

// The event that a miss waits for may never come, as when an older sibling wins again.
const refetchDelay = time.Second

var filePartPattern = regexp.MustCompile(`^[0-9a-f]{32}(/[0-9]{8}-[0-9a-f]{32})?$`)

// isFilePart reports whether the key is a file's head or chunk, as docs/design/formats.md defines them.
func isFilePart(key string) bool {
	file, part, _ := strings.Cut(key, "/kvdb-file-")
	return file != "" && filePartPattern.MatchString(part)
}

// miss is a fetch that was ahead of the watch. Until the watch catches up, further fetches would miss too.
type miss struct {
	key string
	// found has no dot if the key was absent.
	found Entry
	// The watch has passed the fetch once it reports a value of the key with a later time than this.
	time time.Time
}

// pending holds the events that the readers of a [LocalMap] do not see yet.
type pending struct {
	// isListing is whether the events begin with a listing, and so replace the map's contents.
	isListing bool
	// changes has nil for a delete.
	changes map[string][]byte
	// large has the entries whose values were too large for their events, and have yet to be fetched.
	large map[string]Entry
	// events counts the events, without those of a listing or of files.
	events     int
	isCounting bool
	isAtEnd    bool
	miss       *miss
	refetchAt  time.Time
}

func newPending(isListing bool) *pending {
	return &pending{isListing: isListing, changes: map[string][]byte{}, large: map[string]Entry{}, isCounting: !isListing}
}

func (p *pending) add(event Event) {
	p.isAtEnd = event.BatchEnd
	if event.Kind == EventListed {
		p.isCounting = true
		return
	}
	if isFilePart(event.Key) {
		return
	}
	if p.isCounting {
		p.events++
	}
	if event.Kind != EventPut {
		p.settle(event.Key, nil)
		return
	}
	if event.Value != nil {
		p.settle(event.Key, event.Value)
		return
	}
	p.large[event.Key] = event.Entry
	if p.hasMissed(event.Key) {
		if p.miss.found.Dot == event.Dot {
			p.settle(event.Key, p.miss.found.Value)
		} else if event.Time.After(p.miss.time) {
			p.miss = nil
		}
	}
}

func (p *pending) hasMissed(key string) bool { return p.miss != nil && p.miss.key == key }

func (p *pending) settle(key string, value []byte) {
	p.changes[key] = value
	delete(p.large, key)
	if p.hasMissed(key) {
		p.miss = nil
	}
}

// refetchDue fires when complete is due even without an event.
func (p *pending) refetchDue() <-chan time.Time {
	if !p.isAtEnd || p.miss == nil {
		return nil
	}
	return time.After(time.Until(p.refetchAt))
}

// complete fetches the large values at the end of a batch, and reports whether the changes can be applied.
func (p *pending) complete(ctx context.Context, client *Client) (bool, error) {
	if !p.isAtEnd || p.miss != nil && time.Now().Before(p.refetchAt) {
		return false, nil
	}
	for key, wanted := range p.large {
		found, err := client.Get(ctx, key, At(wanted.Dot))
		if err != nil && !errors.Is(err, ErrNotFound) {
			return false, err
		}
		if err != nil || found.Dot != wanted.Dot {
			// A lagging watch reaches the key's first miss soonest.
			if !p.hasMissed(key) {
				p.miss = &miss{key: key, found: found, time: wanted.Time}
				if found.Time.After(wanted.Time) {
					p.miss.time = found.Time
				}
			}
			p.refetchAt = time.Now().Add(refetchDelay)
			return false, nil
		}
		p.settle(key, found.Value)
	}
	return true, nil
}
