//! Starts tasks, as the functions of tokio do. Those are compiled again for each future or closure, with some 200
//! functions of the runtime. Here, tasks are boxed first, so that the programs are smaller and build in less time.

use std::any::Any;

use futures::{FutureExt as _, TryFutureExt as _};
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle};

type AnyResult = Box<dyn Any + Send>;

/// Starts a task on the current runtime.
pub fn task<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    task_on(&Handle::current(), future)
}

/// Starts a task on this runtime.
pub fn task_on<T: Send + 'static>(runtime: &Handle, future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    runtime.spawn(future.boxed())
}

/// Starts work that may block its thread, such as access to a disk.
pub fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Unpin {
    let work: Box<dyn FnOnce() -> AnyResult + Send> = Box::new(|| Box::new(work()));
    tokio::task::spawn_blocking(work).map_ok(|result| *result.downcast().expect("the work returns this type"))
}
