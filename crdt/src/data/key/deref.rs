//! Lets a `&Key` be passed wherever an API takes a key as `&str`.

impl std::ops::Deref for super::Key {
    type Target = str;

    fn deref(&self) -> &str {
        self.as_str()
    }
}
