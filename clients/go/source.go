package kvdb

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"io"
	"io/fs"
	"net/http"
	"sync"
	"time"
)

const (
	// unknownLength is the length of a source that can be read only once.
	unknownLength = -1
	// hashStepBytes is how much is hashed between two checks of the context.
	hashStepBytes = 1 << 20
)

var errChanged = errors.New("it changed during the upload")

// source is the bytes to upload. Reading fails instead of ending if they have changed, so the server sees a truncated body.
type source struct {
	reader                  io.Reader
	start, length, position int64
	modified                time.Time
}

func newSource(reader io.Reader) (*source, error) {
	s := &source{reader: reader, length: unknownLength}
	seeker, canSeek := reader.(io.Seeker)
	// The files of /proc claim to be empty.
	if info := s.stat(); !canSeek || (info != nil && (!info.Mode().IsRegular() || info.Size() == 0)) {
		return s, nil
	}
	var err error
	if s.start, err = seeker.Seek(0, io.SeekCurrent); err != nil {
		// A wrapper of a pipe can have the method too.
		return s, nil
	}
	s.modified = s.modTime()
	end, err := seeker.Seek(0, io.SeekEnd)
	s.length = max(end-s.start, 0)
	return s, err
}

// stat returns nil unless the reader is a file.
func (s *source) stat() fs.FileInfo {
	if file, ok := s.reader.(interface{ Stat() (fs.FileInfo, error) }); ok {
		if info, err := file.Stat(); err == nil {
			return info
		}
	}
	return nil
}

func (s *source) modTime() time.Time {
	if info := s.stat(); info != nil {
		return info.ModTime()
	}
	return time.Time{}
}

func (s *source) rewind() error {
	s.position = 0
	_, err := s.reader.(io.Seeker).Seek(s.start, io.SeekStart)
	return err
}

// match finds an offer that has the start of the source, or else returns the zero offer. The next read begins at its offset.
func (s *source) match(ctx context.Context, offers []offer) (offer, error) {
	if s.length == unknownLength {
		return offer{}, nil
	}
	for _, stored := range offers {
		hasher := sha256.New()
		err := s.rewind()
		for err == nil && s.position < min(stored.Offset, s.length) {
			if err = context.Cause(ctx); err == nil {
				_, err = io.CopyN(hasher, s, min(stored.Offset-s.position, hashStepBytes))
			}
		}
		if err != nil && err != io.EOF {
			return offer{}, err
		}
		if hex.EncodeToString(hasher.Sum(nil)) == stored.SHA256 {
			return stored, nil
		}
	}
	return offer{}, s.rewind()
}

func (s *source) Read(buffer []byte) (int, error) {
	count, err := s.reader.Read(buffer)
	s.position += int64(count)
	isAtEnd := s.length != unknownLength && (err == io.EOF || s.position > s.length)
	if isAtEnd && (s.position != s.length || !s.modTime().Equal(s.modified)) {
		return 0, errChanged
	}
	return count, err
}

// sentBody says how much of a body net/http has taken.
type sentBody struct {
	hasBegun bool
	bytes    int64
	// end is io.EOF, the source's error, or nil.
	end error
}

// uploadBody is the body of one attempt. net/http reads it on another goroutine, which can outlive the attempt.
type uploadBody struct {
	source *source
	ctx    context.Context
	// buffer belongs to the source during a read, even an abandoned one.
	buffer  [32 << 10]byte
	reading sync.WaitGroup

	mutex     sync.Mutex
	sent      sentBody
	isStopped bool
	// guard is nil once the response has arrived.
	guard   func(uploaded int64) (done func())
	unguard func()
}

// attach makes this the request's body. Until done is called, each wait for the server has its own guard, so that progress
// counts as a sign of life.
func (b *uploadBody) attach(request *http.Request, guard func(uploaded int64) func()) (done func()) {
	// Only a chunked body can be truncated after its last byte.
	request.ContentLength = -1
	request.Body = io.NopCloser(b)
	request.GetBody = nil
	b.ctx = request.Context()
	b.guard = guard
	b.unguard = guard(0)
	return func() {
		b.mutex.Lock()
		defer b.mutex.Unlock()
		b.guard = nil
		b.unguard()
	}
}

// Read returns when the request ends, even if the source blocks.
func (b *uploadBody) Read(buffer []byte) (int, error) {
	if !b.beginRead() {
		return 0, ErrClosed
	}
	var count int
	result := make(chan error, 1)
	go func() {
		defer b.reading.Done()
		var err error
		count, err = b.source.Read(b.buffer[:min(len(buffer), len(b.buffer))])
		result <- err
	}()
	select {
	case err := <-result:
		if !b.endRead(count, err) {
			return 0, ErrClosed
		}
		return copy(buffer, b.buffer[:count]), err
	case <-b.ctx.Done():
		return 0, context.Cause(b.ctx)
	}
}

func (b *uploadBody) beginRead() bool {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	if b.isStopped || b.ctx.Err() != nil {
		return false
	}
	b.unguard()
	b.sent.hasBegun = true
	b.reading.Add(1)
	return true
}

func (b *uploadBody) endRead(count int, err error) bool {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	if b.isStopped {
		return false
	}
	b.sent.bytes += int64(count)
	b.sent.end = err
	if b.guard != nil {
		b.unguard = b.guard(b.sent.bytes)
	}
	return true
}

// stop ends the body, and hands a source that can seek back to the caller.
func (b *uploadBody) stop() sentBody {
	b.mutex.Lock()
	b.isStopped = true
	sent := b.sent
	b.mutex.Unlock()
	if b.source.length != unknownLength {
		b.reading.Wait()
	}
	return sent
}
