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
            // SAFETY: no symbol but those of this macro begins with `edge1:`, and two of one name do not compile.
            #[unsafe(export_name = concat!("edge1:", stringify!($function)))]
            extern "C" fn __edge_fn_export() {
                $crate::serve($function);
            }
        };
    )+};
}

#[cfg(target_arch = "wasm32")]
#[expect(unsafe_code, reason = "the host reads and writes this module's memory by address")]
pub(crate) mod module {
    use crate::{Call, Db, Reply, wire};

    mod imports {
        // SAFETY: the host checks these types when it loads the module. It checks each address too, and only `take` writes.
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
        }

        // SAFETY: the host checks the type, and touches no memory.
        #[link(wasm_import_module = "edge1_bench")]
        unsafe extern "C" {
            pub(super) safe fn pause(milliseconds: u32);
        }
    }

    /// Runs a function on the host's input, and gives the host its reply.
    pub fn serve(function: fn(&Call, &mut Db) -> Reply) {
        std::panic::set_hook(Box::new(|panic| log(&panic.to_string())));
        let Some(call) = take(imports::input()).and_then(|input| wire::call(&input)) else {
            panic!("the host's input is not that of edge1");
        };
        let reply = wire::reply(&function(&call, &mut Db::new()));
        imports::reply(reply.as_ptr(), reply.len());
    }

    /// Stands for work in benchmarks. Nodes refuse a module that uses it, unless they have `--allow-pause`.
    pub fn pause(milliseconds: u32) {
        imports::pause(milliseconds);
    }

    pub(crate) fn log(text: &str) {
        imports::log(text.as_ptr(), text.len());
    }

    /// What was found, given the length that `input` or `get` has just returned.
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

        pub(crate) fn will_write(&mut self, keys: &[&str]) {
            let list = wire::list(keys);
            imports::will_write(list.as_ptr(), list.len());
        }
    }
}
