//! Replays the fuzz corpus (`fuzz/corpus`) in every test run.

use std::path::Path;

use bytes::Bytes;

pub(crate) fn corpus(target: &str) -> Vec<Bytes> {
    let package = std::env::var("CARGO_MANIFEST_DIR").unwrap();
    let files =
        std::fs::read_dir(Path::new(&package).join("../../fuzz/corpus").join(target)).unwrap();
    let files: Vec<Bytes> = files
        .map(|file| std::fs::read(file.unwrap().path()).unwrap().into())
        .collect();
    assert!(files.len() > 3, "the corpus of {target} is empty");
    files
}

/// The number of corpus files whose text `read` accepts.
pub(crate) fn texts(read: impl Fn(&str) -> bool) -> usize {
    corpus("file")
        .iter()
        .filter(|file| read(&String::from_utf8_lossy(file)))
        .count()
}

/// Keys and records: the first byte of each file is the length of its key.
pub(crate) fn records() -> Vec<(Bytes, Bytes)> {
    let split = |mut data: Bytes| {
        let key = data
            .split_to(data.len().min(1))
            .first()
            .map_or(0, |len| usize::from(*len));
        (data.split_to(key.min(data.len())), data)
    };
    corpus("record").into_iter().map(split).collect()
}
