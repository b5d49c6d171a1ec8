//! A k-way merge of the partitions' listings.

use std::cmp::Ordering;
use std::task::{Context, Poll, ready};

use futures::stream::{self, StreamExt as _};
use hoarder_proto::read::Record;
use kvdb::internal::Marked;
use kvdb::{ListItem, Order};

use crate::read::{ReadFailure, Records, complete};

/// A listing with its next item.
struct ListingHead {
    item: ListItem,
    listing: Records,
}

struct Merge {
    /// The listings whose next item is unknown. Nothing is yielded while there are any, so a failure leaves no gap.
    pending: Vec<Records>,
    /// The other listings with their next items, sorted so that the last one is yielded first.
    heads: Vec<ListingHead>,
    order: Order,
    left: usize,
}

pub(super) fn merge(pending: Vec<Records>, order: Order, limit: Option<usize>) -> Records {
    let mut merge = Merge {
        pending,
        heads: Vec::new(),
        order,
        left: limit.unwrap_or(usize::MAX),
    };
    stream::poll_fn(move |context| merge.poll(context)).boxed()
}

impl Merge {
    fn poll(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Marked<Record>, ReadFailure>>> {
        if self.left == 0 {
            self.pending.clear();
            self.heads.clear();
        }
        while let Some(listing) = self.pending.last_mut() {
            match ready!(listing.poll_next_unpin(context)) {
                None => drop(self.pending.pop()),
                Some(Ok(Marked {
                    event: Record::Item(item),
                    ..
                })) => {
                    let position = self.heads.binary_search_by(|head| match self.order {
                        Order::Ascending => compare(&item, &head.item),
                        Order::Descending => compare(&head.item, &item),
                    });
                    // Several partitions can report the same common prefix.
                    if let Err(position) = position
                        && let Some(listing) = self.pending.pop()
                    {
                        self.heads.insert(position, ListingHead { item, listing });
                    }
                }
                Some(Ok(_)) => {}
                Some(Err(failure)) => {
                    self.left = 0;
                    return Poll::Ready(Some(Err(failure)));
                }
            }
        }
        Poll::Ready(self.heads.pop().map(|ListingHead { item, listing }| {
            self.left -= 1;
            self.pending.push(listing);
            Ok(complete(Record::Item(item)))
        }))
    }
}

/// A common prefix sorts where its keys do.
fn compare(a: &ListItem, b: &ListItem) -> Ordering {
    fn bytes(item: &ListItem) -> impl Iterator<Item = u8> {
        match item {
            ListItem::Entry(entry) => entry.key.as_str().bytes().chain(None),
            ListItem::CommonPrefix(prefix) => prefix.as_str().bytes().chain(Some(b'/')),
        }
    }
    match (a, b) {
        (ListItem::Entry(a), ListItem::Entry(b)) => a.key.as_bytes().cmp(b.key.as_bytes()),
        _ => bytes(a).cmp(bytes(b)),
    }
}
