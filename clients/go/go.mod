// The path names no real host. docs/other-languages.md shows how git maps it to a clone's URL.
module kvdb.invalid/kvdb.git/clients/go

go 1.23
