//! Reads the pages of a list ahead, so that the cluster prepares one while the command handles the previous one.

use std::fmt::Display;

use stock_bazaar::Pages;
use tokio::sync::mpsc;

use crate::output::exit::Failure;

/// How many pages may wait for the command.
const PAGES_AHEAD_MAX: usize = 2;

/// The items of one page, and the cursor of the next page if there is one.
pub type Page<T, C> = (Vec<T>, Option<C>);

/// Starts to read up to `limit` items. The channel closes after the last page or an error. Drop it to stop reading.
pub fn read_ahead<T, C>(mut pages: Pages<T, C>, limit: Option<u64>) -> mpsc::Receiver<Result<Page<T, C>, Failure>>
where
    T: Send + 'static,
    C: Copy + PartialEq + Display + Send + Sync + 'static,
{
    let (sender, receiver) = mpsc::channel(PAGES_AHEAD_MAX);
    let mut left = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    tokio::spawn(async move {
        while left > 0
            && let Ok(place) = sender.reserve().await
            && let Some(page) = pages.next_page(left).await.transpose()
        {
            left = page.as_ref().map_or(0, |items| left.saturating_sub(items.len()));
            place.send(page.map(|items| (items, pages.cursor())).map_err(Failure::from));
        }
    });
    receiver
}
