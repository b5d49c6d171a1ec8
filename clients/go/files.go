package kvdb

import (
	"context"
	"encoding/json"
	"iter"
	"net/http"
	"time"
)

// FileVersion is a version of a file.
type FileVersion struct {
	ID     string
	Length int64
	// SHA256 is the hash of its content, in hex.
	SHA256 string
	// Modified is when its upload finished, by the writer's clock.
	Modified time.Time
}

// UnfinishedUpload is chunks that are no readable version: an upload that is running, interrupted or still arriving.
type UnfinishedUpload struct {
	ID string
	// Stored is the number of bytes that are stored.
	Stored int64
	// Modified is when its latest key was written, by the writer's clock.
	Modified time.Time
	// Own means that it began on the server, or with a quorum on any member if the server is one.
	Own bool
	// Damaged means that it was finished, but some of its keys were deleted or overwritten.
	Damaged bool
}

// FileInfo is what is stored for a file's key.
type FileInfo struct {
	Key string
	// Versions has the version that a read returns, followed by those of concurrent puts.
	Versions   []FileVersion
	Unfinished []UnfinishedUpload
}

// RemovedFile is the result of deleting a file or its unfinished uploads.
type RemovedFile struct {
	// Versions counts the deleted versions.
	Versions int64 `json:"versions"`
	// Unfinished counts the deleted unfinished uploads.
	Unfinished int64 `json:"unfinished"`
	// Kept counts the unfinished uploads that remain.
	Kept int64 `json:"kept"`
}

// fileRecord is a FileInfo in JSON.
type fileRecord struct {
	Key      string
	Versions []struct {
		FileVersion
		ModifiedMS int64 `json:"modified_ms"`
	}
	Unfinished []struct {
		UnfinishedUpload
		ModifiedMS int64 `json:"modified_ms"`
	}
}

func (r fileRecord) info() FileInfo {
	info := FileInfo{Key: r.Key}
	for _, version := range r.Versions {
		version.Modified = time.UnixMilli(version.ModifiedMS)
		info.Versions = append(info.Versions, version.FileVersion)
	}
	for _, upload := range r.Unfinished {
		upload.Modified = time.UnixMilli(upload.ModifiedMS)
		info.Unfinished = append(info.Unfinished, upload.UnfinishedUpload)
	}
	return info
}

// Files yields the files at or below a prefix, with their versions and unfinished uploads, in pages of 1,000.
func (c *Client) Files(ctx context.Context, prefix string, options ...Option) iter.Seq2[FileInfo, error] {
	return func(yield func(FileInfo, error) bool) {
		if err := c.listFiles(ctx, prefix, options, yield); err != nil {
			yield(FileInfo{}, err)
		}
	}
}

func (c *Client) listFiles(ctx context.Context, prefix string, options []Option, yield func(FileInfo, error) bool) error {
	params, err := collect(options, readOptions)
	if err != nil {
		return err
	}
	params.Set("prefix", prefix)
	for {
		var page struct {
			Files []fileRecord
			Next  string
		}
		request := call{method: http.MethodGet, route: "list-files", params: params}
		err := c.fetch(ctx, request, func(_ http.Header, body []byte) error {
			if json.Unmarshal(body, &page) != nil || page.Files == nil {
				return errNotKvdb
			}
			return nil
		})
		if err != nil {
			return err
		}
		for _, file := range page.Files {
			if !yield(file.info(), nil) {
				return nil
			}
		}
		if page.Next == "" {
			return nil
		}
		params.Set("after", page.Next)
	}
}

// DeleteFile deletes a file's finished versions. It takes [Durability] and [Deadline].
func (c *Client) DeleteFile(ctx context.Context, key string, options ...Option) (RemovedFile, error) {
	return c.removeFile(ctx, key, false, options, "durability deadline_ms")
}

// DeleteUploads deletes the server's own unfinished uploads of a file. It takes [Durability], [Deadline] and [Force].
func (c *Client) DeleteUploads(ctx context.Context, key string, options ...Option) (RemovedFile, error) {
	return c.removeFile(ctx, key, true, options, "durability deadline_ms force")
}

func (c *Client) removeFile(ctx context.Context, key string, unfinished bool, options []Option, allowed string) (RemovedFile, error) {
	params, err := collect(options, allowed)
	if err != nil {
		return RemovedFile{}, err
	}
	params.Set("key", key)
	if unfinished {
		params.Set("unfinished", "true")
	}
	request := call{method: http.MethodDelete, route: "files", params: params, effect: "the removal may have taken effect", repeat: unlessWritten}
	var removed RemovedFile
	err = c.fetch(ctx, request, func(_ http.Header, body []byte) error {
		removed = RemovedFile{Versions: -1}
		if json.Unmarshal(body, &removed) != nil || removed.Versions < 0 {
			return errNotKvdb
		}
		return nil
	})
	if err != nil {
		return RemovedFile{}, err
	}
	return removed, nil
}
