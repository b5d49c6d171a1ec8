//! Listings in pages, with an inclusive start.

use crdt::Key;

use crate::api::ListPage;
use crate::url::Url;
use crate::{ClientError, Database, ListOptions};

const MAX_PAGE_RECORDS: u32 = 1_000;

impl Database {
    /// Reads up to 1,000 records from one snapshot, beginning at `start`, inclusive. Repeat the call with the page's `next`
    /// as [`ListOptions::after`] until there is none. A start costs one more request on the first page.
    ///
    /// # Errors
    /// If no server completes the read, or [`ListOptions::conflicts`] is set.
    pub fn list_page(
        &self,
        start: Option<&Key>,
        options: &ListOptions,
    ) -> Result<ListPage, ClientError> {
        let fetch = |options: &ListOptions| {
            self.client()
                .get_json::<ListPage>(&options.page_url(&self.url("/list-page"))?)
        };
        let mut options = options.clone();
        if let Some(seek) = options.seek(start) {
            options.after = fetch(&seek)?.keys.pop().map(|record| record.key);
        }
        Ok(options.trim(fetch(&options)?, start))
    }
}

impl ListOptions {
    pub(crate) fn page_url(&self, route: &str) -> Result<Url, ClientError> {
        if self.conflicts {
            return Err(ClientError::bad_input("conflicts have no pages; use scan"));
        }
        Ok(self.url_of(route, self.limit.map(|limit| limit.min(MAX_PAGE_RECORDS))))
    }

    /// The listing that finds the key before `start`, because a server has no inclusive start.
    pub(crate) fn seek(&self, start: Option<&Key>) -> Option<Self> {
        start.filter(|_| self.after.is_none()).map(|start| Self {
            after: Some(start.to_string()),
            limit: Some(1),
            regex: Vec::new(),
            delimiter: false,
            reverse: !self.reverse,
            keys_only: true,
            ..self.clone()
        })
    }

    /// Removes what was written just before `start`, between the two requests.
    pub(crate) fn trim(&self, mut page: ListPage, start: Option<&Key>) -> ListPage {
        if let Some(start) = start.map(Key::as_str) {
            let in_range = |name: &str| {
                if self.reverse {
                    name <= start
                } else {
                    name >= start
                }
            };
            page.keys.retain(|record| in_range(&record.key));
            page.prefixes.retain(|prefix| {
                let below = format!("{prefix}/");
                in_range(&below) || start.starts_with(&below)
            });
        }
        page
    }
}
