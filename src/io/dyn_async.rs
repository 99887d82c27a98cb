//! Asynchronous methods in traits that are used as `dyn Trait`.
//!
//! The crate `async-trait` does the same, but gives each reference a lifetime of its own, with bounds between them.
//! With such bounds, the compiler proves again for each method that all types in its future are `Send`
//! (rust-lang/rust#157595), which adds a third to the time that it needs for this crate.

/// With `#[apply(dyn_async!)]` on a trait or on its implementation, `async fn read(&self, key: &str) -> T` becomes
/// `fn read<'a>(&'a self, key: &'a str) -> BoxFuture<'a, T>`. The methods cannot be generic, and a reference
/// within a tuple or a slice must be written as `&'a`.
///
/// With Rust 1.95, incremental builds crash if such a method, or a function that it awaits, passes an `async` closure
/// to an iterator. A closure with an `async move` block works.
#[macro_export]
macro_rules! dyn_async {
    // The head of the trait or implementation, up to its items.
    (@head [$($head:tt)*] { $($items:tt)* }) => {
        $($head)* { $crate::dyn_async!(@items $($items)*); }
    };
    (@head [$($head:tt)*] $next:tt $($rest:tt)*) => {
        $crate::dyn_async!(@head [$($head)* $next] $($rest)*);
    };

    // Its items, one after the other.
    (@items) => {};
    (@items $(#[$meta:meta])* async fn $name:ident($($args:tt)*) $(-> $output:ty)?; $($rest:tt)*) => {
        $crate::dyn_async!(@args [] [$($args)*] $(#[$meta])* $name ($($output)?););
        $crate::dyn_async!(@items $($rest)*);
    };
    (@items $(#[$meta:meta])* async fn $name:ident($($args:tt)*) $(-> $output:ty)? { $($body:tt)* } $($rest:tt)*) => {
        $crate::dyn_async!(@args [] [$($args)*] $(#[$meta])* $name ($($output)?) {
            ::std::boxed::Box::pin(async move { $($body)* })
        });
        $crate::dyn_async!(@items $($rest)*);
    };
    (@items $other:item $($rest:tt)*) => {
        $other
        $crate::dyn_async!(@items $($rest)*);
    };

    // The arguments of a method, token by token: each reference gets the lifetime of the future.
    (@args [$($done:tt)*] [& $($todo:tt)*] $($method:tt)*) => {
        $crate::dyn_async!(@args [$($done)* &'a] [$($todo)*] $($method)*);
    };
    (@args [$($done:tt)*] ['_ $($todo:tt)*] $($method:tt)*) => {
        $crate::dyn_async!(@args [$($done)* 'a] [$($todo)*] $($method)*);
    };
    (@args [$($done:tt)*] [$next:tt $($todo:tt)*] $($method:tt)*) => {
        $crate::dyn_async!(@args [$($done)* $next] [$($todo)*] $($method)*);
    };
    (@args [$($args:tt)*] [] $(#[$meta:meta])* $name:ident $output:tt $end:tt) => {
        $(#[$meta])*
        #[allow(unused_parens, reason = "a method without a result has the output `()`")]
        fn $name<'a>($($args)*) -> ::futures::future::BoxFuture<'a, $output> $end
    };

    ($(#[$meta:meta])* $first:ident $($rest:tt)*) => {
        $crate::dyn_async!(@head [$(#[$meta])* $first] $($rest)*);
    };
}
