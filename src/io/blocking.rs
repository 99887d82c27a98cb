//! Work that may block its thread, such as access to a disk.

use std::any::Any;

use futures::TryFutureExt as _;
use tokio::task::JoinError;

type AnyResult = Box<dyn Any + Send>;

/// Begins the work at once, like `tokio::task::spawn_blocking`. That function is compiled again for each closure, with
/// some 200 functions of the runtime; here, all closures have one type.
pub(crate) fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Unpin {
    let work: Box<dyn FnOnce() -> AnyResult + Send> = Box::new(|| Box::new(work()));
    tokio::task::spawn_blocking(work).map_ok(|result| *result.downcast().expect("the work returns this type"))
}
