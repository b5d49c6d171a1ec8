package kvdb

import (
	"io"
	"os"
	"path/filepath"
	"strings"
)

// dataDirectories returns the directory in KVDB_DATA_DIR, and the default one of `kvdb peer` and `kvdb up`.
func dataDirectories() (directories []string) {
	if named := os.Getenv("KVDB_DATA_DIR"); named != "" {
		directories = append(directories, named)
	}
	for _, base := range []string{os.Getenv("XDG_DATA_HOME"), userData()} {
		if filepath.IsAbs(base) {
			return append(directories, filepath.Join(base, "kvdb"))
		}
	}
	return directories
}

// tokenFor returns the configured token, or else that of the user's own node if it listens at the URL now.
func (c *Client) tokenFor(url string) string {
	if c.token != "" {
		return c.token
	}
	for _, directory := range c.directories {
		if token := findToken(directory, url); token != "" {
			return token
		}
	}
	return ""
}

// findToken relies on the node's lock on the file "running". Without that lock, any user may have taken the node's port.
func findToken(directory, url string) string {
	running, err := openShared(filepath.Join(directory, "running"))
	if err != nil {
		return ""
	}
	defer running.Close()
	if own, _, _ := strings.Cut(readLine(running), " "); own != url {
		return ""
	}
	file, err := openShared(filepath.Join(directory, "token"))
	if err != nil {
		return ""
	}
	defer file.Close()
	// The lock is checked last, so that the token cannot be that of a later run.
	if token := readLine(file); tokenPattern.MatchString(token) && isLocked(running) {
		return token
	}
	return ""
}

// readLine returns nothing if a node that is starting has written only a part.
func readLine(file *os.File) string {
	text, err := io.ReadAll(file)
	if line, isWhole := strings.CutSuffix(string(text), "\n"); err == nil && isWhole {
		return line
	}
	return ""
}
