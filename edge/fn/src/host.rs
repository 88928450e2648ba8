//! A module's exports and imports: all unsafe code of this crate.

/// Makes functions of the type `fn(&Call, &mut Db) -> Reply` callable at `/DOMAIN/NAME`, by their names.
///
/// The message of a panic goes to [`log`](crate::log).
#[macro_export]
macro_rules! export {
    ($($function:ident),+ $(,)?) => {$(
        const _: fn(&$crate::Call, &mut $crate::Db) -> $crate::Reply = $function;

        #[cfg(target_arch = "wasm32")]
        const _: () = {
            // SAFETY: only this macro's symbols begin with `edge1:`, and two of one name do not compile.
            #[unsafe(export_name = concat!("edge1:", stringify!($function)))]
            extern "C" fn __edge_fn_export() {
                $crate::serve($function);
            }
        };
    )+};
}

/// Makes functions of the type `fn(&Alarm, &mut Db)` callable by [alarms](crate::Alarm), by their names. No request can
/// call them.
#[macro_export]
macro_rules! export_alarms {
    ($($function:ident),+ $(,)?) => {$(
        const _: fn(&$crate::Alarm, &mut $crate::Db) = $function;

        #[cfg(target_arch = "wasm32")]
        const _: () = {
            // SAFETY: only this macro's symbols begin with `edge1-alarm:`, and two of one name do not compile.
            #[unsafe(export_name = concat!("edge1-alarm:", stringify!($function)))]
            extern "C" fn __edge_fn_export() {
                $crate::serve_alarm($function);
            }
        };
    )+};
}

#[cfg(target_arch = "wasm32")]
#[expect(unsafe_code, reason = "the host reads and writes this module's memory by address")]
pub(crate) mod module {
    use std::net::{IpAddr, SocketAddr};
    use std::sync::OnceLock;

    use crate::{Alarm, Call, Db, Listing, Page, Reply, wire};

    mod imports {
        // SAFETY: the host checks these types when it loads the module, and each address too. Only `take` writes.
        #[link(wasm_import_module = "edge1")]
        unsafe extern "C" {
            pub(super) safe fn input() -> i32;
            pub(super) safe fn get(key: *const u8, key_len: usize) -> i32;
            pub(super) fn take(to: *mut u8);
            pub(super) safe fn will_write(list: *const u8, len: usize);
            pub(super) safe fn put(key: *const u8, key_len: usize, value: *const u8, len: usize);
            pub(super) safe fn delete(key: *const u8, key_len: usize);
            pub(super) safe fn reply(reply: *const u8, len: usize);
            pub(super) safe fn log(text: *const u8, len: usize);
            pub(super) safe fn list(listing: *const u8, len: usize) -> i32;
            pub(super) safe fn put_for(key: *const u8, key_len: usize, value: *const u8, len: usize, millis: u64);
            pub(super) safe fn set_alarm(alarm: *const u8, len: usize);
            pub(super) safe fn get_alarm(name: *const u8, len: usize) -> i32;
            pub(super) safe fn cancel_alarm(name: *const u8, len: usize);
            pub(super) safe fn target() -> i32;
            pub(super) safe fn client() -> i32;
            pub(super) safe fn random() -> i32;
        }

        // SAFETY: the host checks the type, and touches no memory.
        #[link(wasm_import_module = "edge1_bench")]
        unsafe extern "C" {
            pub(super) safe fn pause(milliseconds: u32);
        }
    }

    /// Runs a function on the host's input, and gives the host its reply.
    pub fn serve(function: fn(&Call, &mut Db) -> Reply) {
        let call = begin(wire::call);
        let reply = wire::reply(&function(&call, &mut Db::new()));
        imports::reply(reply.as_ptr(), reply.len());
    }

    /// Runs an alarm function on the host's input.
    pub fn serve_alarm(function: fn(&Alarm, &mut Db)) {
        function(&begin(wire::fired_alarm), &mut Db::new());
    }

    /// Sends panics to the log, and decodes the input.
    fn begin<T>(decode: fn(&[u8]) -> Option<T>) -> T {
        std::panic::set_hook(Box::new(|panic| log(&panic.to_string())));
        decoded(&take(imports::input()).unwrap_or_default(), decode)
    }

    fn decoded<T>(bytes: &[u8], decode: fn(&[u8]) -> Option<T>) -> T {
        decode(bytes).unwrap_or_else(|| panic!("the host's bytes are not those of the interface edge1"))
    }

    /// Each run has a fresh instance, so the cached value is this call's.
    pub(crate) fn target() -> &'static str {
        static TARGET: OnceLock<String> = OnceLock::new();
        TARGET.get_or_init(|| String::from_utf8_lossy(&take(imports::target()).unwrap_or_default()).into_owned())
    }

    pub(crate) fn client() -> Option<IpAddr> {
        let address: SocketAddr = str::from_utf8(&take(imports::client())?).ok()?.parse().ok()?;
        Some(address.ip())
    }

    pub(crate) fn random() -> [u8; 32] {
        decoded(&take(imports::random()).unwrap_or_default(), |bytes| bytes.try_into().ok())
    }

    /// Simulates work in benchmarks. Nodes refuse a module that uses it, unless they have `--allow-pause`.
    pub fn pause(milliseconds: u32) {
        imports::pause(milliseconds);
    }

    pub(crate) fn log(text: &str) {
        imports::log(text.as_ptr(), text.len());
    }

    /// Copies the bytes that the host has found, given the length that an import has just returned.
    fn take(length: i32) -> Option<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(length).ok()?];
        // SAFETY: the host writes `length` bytes: there is one thread, so it has found nothing else since.
        unsafe { imports::take(bytes.as_mut_ptr()) };
        Some(bytes)
    }

    /// The host's data.
    #[derive(Debug, Default)]
    pub(crate) struct HostValues;

    impl HostValues {
        pub(crate) fn get(&mut self, key: &str) -> Option<Vec<u8>> {
            take(imports::get(key.as_ptr(), key.len()))
        }

        pub(crate) fn put(&mut self, key: &str, value: Option<&[u8]>) {
            match value {
                Some(value) => imports::put(key.as_ptr(), key.len(), value.as_ptr(), value.len()),
                None => imports::delete(key.as_ptr(), key.len()),
            }
        }

        pub(crate) fn put_for(&mut self, key: &str, value: &[u8], millis: u64) {
            imports::put_for(key.as_ptr(), key.len(), value.as_ptr(), value.len(), millis);
        }

        pub(crate) fn list(&mut self, listing: &Listing<'_>) -> Page {
            let listing = wire::listing(listing);
            decoded(&take(imports::list(listing.as_ptr(), listing.len())).unwrap_or_default(), wire::page)
        }

        pub(crate) fn set_alarm(&mut self, alarm: &Alarm) {
            let alarm = wire::new_alarm(alarm);
            imports::set_alarm(alarm.as_ptr(), alarm.len());
        }

        pub(crate) fn alarm(&mut self, name: &str) -> Option<Alarm> {
            Some(decoded(&take(imports::get_alarm(name.as_ptr(), name.len()))?, wire::stored_alarm))
        }

        pub(crate) fn cancel_alarm(&mut self, name: &str) {
            imports::cancel_alarm(name.as_ptr(), name.len());
        }

        pub(crate) fn will_write(&mut self, keys: &[&str]) {
            let list = wire::list(keys);
            imports::will_write(list.as_ptr(), list.len());
        }
    }
}
