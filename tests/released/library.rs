//! Uses every public item of the released library with its types. The test is that this compiles; nothing of it runs.
//!
//! `library.py` writes the lists. In them, `It` is the type, trait or module of the entry, `[T: Bound]` declares type
//! parameters, and `_` is a type that is not checked. Fields, variants and methods may be added.

#![allow(warnings, clippy::all, reason = "only errors count")]

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::io::BufRead;
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use pgherd::*;
use serde::Serialize;
use serde_json::{Map, Value};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

trait Data {}
impl<T: Clone + Debug + PartialEq> Data for T {}

trait Serde {}
impl<T: Serialize + serde::de::DeserializeOwned> Serde for T {}

fn any<T>() -> T {
    unreachable!()
}

macro_rules! items {
    ($($name:ident $([$($generic:tt)*])? $(($($argument:ty),*))? $(.$wait:tt)? $(-> $result:ty)?),*) => {$(
        async fn $name$(<$($generic)*>)?() {
            let _: ($($result)?) = It::$name$(($(any::<$argument>()),*))?$(.$wait)?;
        }
    )*};
}

macro_rules! of_module {
    ($module:path: items $items:tt) => {
        const _: () = {
            use $module as It;
            items! $items;
        };
    };
}

macro_rules! of_trait {
    ($trait:path: items $items:tt) => {
        const _: () = {
            struct User<It>(It);
            impl<It: $trait + Send + Sync> User<It> {
                items! $items;
            }
        };
    };
}

macro_rules! of_type {
    (
        $type:ty:
        $(is($($trait:path),*))?
        $(fields($($field:tt: $field_type:ty),*))?
        $(variants($($variant:ident $({ $($part:tt: $part_type:ty),* })?),*))?
        $(items $items:tt)?
    ) => {
        const _: () = {
            type It = $type;
            fn use_parts(it: It) where It: $($($trait +)*)? {
                $($(let _: $field_type = it.$field;)*)?
                $($(
                    if let It::$variant { .. } = it {}
                    $($(if let It::$variant { $part: part, .. } = any() { let _: $part_type = part; })*)?
                )*)?
            }
            $(items! $items;)?
        };
    };
}

mod de0126d2 {
    use super::*;

    include!("../fixtures/released/de0126d2/library.txt");
}
