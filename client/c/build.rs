//! Sets the linker options of the shared library.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // The number changes only with a break of the ABI.
    println!("cargo::rustc-cdylib-link-arg=-Wl,-soname,libflexlog.so.0");
    // Threads that have called the library run its destructors when they end, so `dlclose` must not unmap it.
    println!("cargo::rustc-cdylib-link-arg=-Wl,-z,nodelete");
}
