//! Stores a file, lists it, and downloads a copy: `files SERVER PATH COPY`.

use std::time::Duration;

use kvdb_client::{Client, Key, Prefix, ReadOptions, WriteOptions};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [server, path, copy] = &arguments[..] else {
        return Err("usage: files SERVER PATH COPY".into());
    };
    // Each retry resumes the upload.
    let client = Client::new([server])?.with_retries(Duration::from_secs(30));
    let database = client.database(&"default".parse()?);
    let key = Key::parse("/files/example")?;
    let read = ReadOptions::default();
    let write = WriteOptions::default();

    let uploaded = database.put_file(&key, path, &write)?;
    println!("stored {} bytes", uploaded.length);
    for file in database.files(&Prefix::parse("/files")?, &read) {
        let file = file?;
        println!("{} has {} version(s)", file.key, file.versions.len());
    }
    let version = database.get_file(&key, copy, &read)?;
    println!("{copy} has the SHA-256 {}", version.sha256);
    database.delete_file(&key, &write)?;
    Ok(())
}
