//! Select this package beside another to build dependencies with the features of the whole workspace.
