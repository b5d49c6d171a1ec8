//! Safe wrappers of Win32 calls. This is the workspace's only unsafe code.

use std::ffi::{OsStr, c_void};
use std::fs::File;
use std::io;
use std::os::windows::ffi::OsStrExt as _;
use std::os::windows::io::{AsRawHandle as _, BorrowedHandle, FromRawHandle as _, OwnedHandle};
use std::path::{Component, Path, Prefix};
use std::ptr::{null, null_mut};
use std::time::Duration;

use windows_sys::Win32::Foundation::{
    ERROR_INSUFFICIENT_BUFFER, FILETIME, GENERIC_ALL, GENERIC_READ, GENERIC_WRITE,
    INVALID_HANDLE_VALUE, LocalFree,
};
use windows_sys::Win32::Security::Authorization::{
    ConvertSidToStringSidW, ConvertStringSecurityDescriptorToSecurityDescriptorW, SDDL_REVISION_1,
};
use windows_sys::Win32::Security::{
    ACCESS_ALLOWED_ACE, ACE_HEADER, DACL_SECURITY_INFORMATION, GetAce, GetFileSecurityW,
    GetSecurityDescriptorDacl, GetTokenInformation, INHERIT_ONLY_ACE, IsWellKnownSid,
    SECURITY_ATTRIBUTES, SetFileSecurityW, TOKEN_QUERY, TOKEN_USER, TokenUser,
    WinAuthenticatedUserSid, WinBuiltinUsersSid, WinWorldSid,
};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, CreateDirectoryW, CreateFileW, FILE_ATTRIBUTE_NORMAL,
    FILE_READ_DATA, FILE_SHARE_DELETE, FILE_SHARE_READ, FILE_SHARE_WRITE, FILE_TYPE_DISK,
    GetDiskFreeSpaceExW, GetFileInformationByHandle, GetFileType, LOCKFILE_EXCLUSIVE_LOCK,
    LockFileEx,
};
use windows_sys::Win32::System::Console::{
    ENABLE_VIRTUAL_TERMINAL_PROCESSING, GetConsoleMode, SetConsoleMode,
};
use windows_sys::Win32::System::IO::{OVERLAPPED, OVERLAPPED_0, OVERLAPPED_0_0};
use windows_sys::Win32::System::Registry::{
    HKEY_LOCAL_MACHINE, KEY_QUERY_VALUE, RRF_RT_REG_DWORD, RegCloseKey, RegGetValueW,
    RegOpenKeyExW, RegQueryInfoKeyW,
};
use windows_sys::Win32::System::SystemInformation::{
    ComputerNamePhysicalDnsHostname, GetComputerNameExW,
};
use windows_sys::Win32::System::Threading::{
    GetCurrentProcess, GetCurrentThread, GetProcessHandleCount, GetThreadTimes, OpenProcessToken,
};

use crate::fs::Space;

#[link(name = "kernel32")]
// SAFETY: these are the signatures of profileapi.h, with references for its pointers.
unsafe extern "system" {
    safe fn QueryPerformanceCounter(count: &mut i64) -> i32;
    safe fn QueryPerformanceFrequency(frequency: &mut i64) -> i32;
}

/// The length from which a directory's path needs the prefix `\\?\`.
const MAX_PLAIN_PATH: usize = 248;

fn check(succeeded: i32) -> io::Result<()> {
    if succeeded == 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// UTF-16 with a final zero.
fn wide(text: impl AsRef<OsStr>) -> Vec<u16> {
    text.as_ref().encode_wide().chain([0]).collect()
}

/// As [`wide`], in a form that may be longer than `MAX_PATH`.
fn wide_path(path: &Path) -> io::Result<Vec<u16>> {
    // This also rejects a path that contains a zero.
    let path = std::path::absolute(path)?;
    let units = wide(&path);
    let (start, skipped) = match path.components().next() {
        Some(Component::Prefix(prefix)) if units.len() >= MAX_PLAIN_PATH => match prefix.kind() {
            Prefix::Disk(_) => (r"\\?\", 0),
            Prefix::UNC(..) => (r"\\?\UNC", 1),
            _ => ("", 0),
        },
        _ => ("", 0),
    };
    let rest = units.into_iter().skip(skipped);
    Ok(start.encode_utf16().chain(rest).collect())
}

/// Calls a function that takes a buffer, its size in bytes and a place for the needed size, until the buffer is large enough. The
/// buffer is aligned for pointers.
fn fill(call: impl Fn(*mut c_void, u32, &mut u32) -> i32) -> io::Result<Vec<u64>> {
    let mut bytes = 256_u32;
    loop {
        let mut buffer = vec![0_u64; bytes.div_ceil(8) as usize];
        let size = bytes;
        match check(call(buffer.as_mut_ptr().cast(), size, &mut bytes)) {
            Err(error)
                if bytes > size
                    && error.raw_os_error() == Some(ERROR_INSUFFICIENT_BUFFER.cast_signed()) => {}
            filled => return filled.map(|()| buffer),
        }
    }
}

/// The security identifier of the process's user, as text.
pub(super) fn user_sid() -> io::Result<String> {
    let mut token = null_mut();
    // SAFETY: the process's pseudo handle is always valid, and the pointer is to a local.
    check(unsafe { OpenProcessToken(GetCurrentProcess(), TOKEN_QUERY, &raw mut token) })?;
    // SAFETY: the call has opened this handle, and nothing else owns it.
    let token = unsafe { OwnedHandle::from_raw_handle(token) };
    // SAFETY: the token is open, and `fill` passes a buffer of that size.
    let user = fill(|buffer, size, needed| unsafe {
        GetTokenInformation(token.as_raw_handle(), TokenUser, buffer, size, needed)
    })?;
    let mut text = null_mut();
    // SAFETY: the aligned buffer starts with a `TOKEN_USER`, whose identifier lies in the same buffer.
    check(unsafe {
        ConvertSidToStringSidW(
            (*user.as_ptr().cast::<TOKEN_USER>()).User.Sid,
            &raw mut text,
        )
    })?;
    // SAFETY: the call has allocated a string with a final zero, which is read up to that zero and then freed once.
    unsafe {
        let length = (0..usize::MAX).take_while(|at| *text.add(*at) != 0).count();
        let sid = String::from_utf16_lossy(std::slice::from_raw_parts(text, length));
        LocalFree(text.cast());
        Ok(sid)
    }
}

/// A valid security descriptor in the self-relative form, which contains no pointers.
pub(super) struct Descriptor(Vec<u64>);

impl Descriptor {
    /// Parses the security descriptor definition language.
    pub(super) fn parse(text: &str) -> io::Result<Self> {
        let text = wide(text);
        let mut parsed = null_mut();
        let mut bytes = 0;
        // SAFETY: the text ends with a zero, and the other pointers are to locals.
        check(unsafe {
            ConvertStringSecurityDescriptorToSecurityDescriptorW(
                text.as_ptr(),
                SDDL_REVISION_1,
                &raw mut parsed,
                &raw mut bytes,
            )
        })?;
        let mut buffer = vec![0_u64; bytes.div_ceil(8) as usize];
        // SAFETY: the call has allocated that many bytes, which fit in the buffer, and are freed once.
        unsafe {
            std::ptr::copy_nonoverlapping::<u8>(
                parsed.cast(),
                buffer.as_mut_ptr().cast(),
                bytes as usize,
            );
            LocalFree(parsed);
        }
        Ok(Self(buffer))
    }

    /// Reads the access list of a file.
    pub(super) fn of(path: &Path) -> io::Result<Self> {
        let path = wide_path(path)?;
        // SAFETY: the path ends with a zero, and `fill` passes a buffer of that size.
        let read = fill(|buffer, size, needed| unsafe {
            GetFileSecurityW(
                path.as_ptr(),
                DACL_SECURITY_INFORMATION,
                buffer,
                size,
                needed,
            )
        });
        read.map(Self)
    }

    /// For calls that only read the descriptor.
    fn pointer(&self) -> *mut c_void {
        self.0.as_ptr().cast_mut().cast()
    }

    fn attributes(&self) -> SECURITY_ATTRIBUTES {
        SECURITY_ATTRIBUTES {
            nLength: size_of::<SECURITY_ATTRIBUTES>().try_into().unwrap_or(0),
            lpSecurityDescriptor: self.pointer(),
            bInheritHandle: 0,
        }
    }

    /// Replaces the access list of a file or a directory.
    pub(super) fn apply(&self, path: &Path) -> io::Result<()> {
        let path = wide_path(path)?;
        // SAFETY: the path ends with a zero, and the descriptor is valid.
        check(unsafe { SetFileSecurityW(path.as_ptr(), DACL_SECURITY_INFORMATION, self.pointer()) })
    }

    /// Opens a file for writing. A new one has this descriptor from the start.
    pub(super) fn create_file(&self, path: &Path, disposition: u32) -> io::Result<File> {
        let path = wide_path(path)?;
        let attributes = self.attributes();
        // SAFETY: the path ends with a zero, and the attributes and their descriptor outlive the call.
        let handle = unsafe {
            CreateFileW(
                path.as_ptr(),
                GENERIC_WRITE,
                FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE,
                &raw const attributes,
                disposition,
                FILE_ATTRIBUTE_NORMAL,
                null_mut(),
            )
        };
        if handle == INVALID_HANDLE_VALUE {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the call has opened this handle, and nothing else owns it.
        Ok(unsafe { File::from_raw_handle(handle) })
    }

    pub(super) fn create_directory(&self, path: &Path) -> io::Result<()> {
        let path = wide_path(path)?;
        let attributes = self.attributes();
        // SAFETY: the path ends with a zero, and the attributes and their descriptor outlive the call.
        check(unsafe { CreateDirectoryW(path.as_ptr(), &raw const attributes) })
    }

    /// Whether there is no access list, or an entry grants reading to a group of all users.
    pub(super) fn lets_all_users_read(&self) -> bool {
        const ACCESS_ALLOWED_ACE_TYPE: u8 = 0;
        let mut is_present = 0;
        let mut list = null_mut();
        let mut is_default = 0;
        // SAFETY: the descriptor is valid, and the other pointers are to locals.
        unsafe {
            GetSecurityDescriptorDacl(
                self.pointer(),
                &raw mut is_present,
                &raw mut list,
                &raw mut is_default,
            );
        }
        if is_present == 0 || list.is_null() {
            return true;
        }
        let mut entries = (0..u32::MAX).map_while(|index| {
            let mut entry = null_mut();
            // SAFETY: the list lies in the descriptor. The call fails after its last entry.
            (unsafe { GetAce(list, index, &raw mut entry) } != 0).then_some(entry)
        });
        entries.any(|entry| {
            // SAFETY: every entry is aligned, and starts with a header.
            let header = unsafe { *entry.cast::<ACE_HEADER>() };
            if header.AceType != ACCESS_ALLOWED_ACE_TYPE
                || u32::from(header.AceFlags) & INHERIT_ONLY_ACE != 0
            {
                return false;
            }
            let entry = entry.cast::<ACCESS_ALLOWED_ACE>();
            let groups = [WinWorldSid, WinAuthenticatedUserSid, WinBuiltinUsersSid];
            // SAFETY: the header names this layout, in which an identifier begins at `SidStart`.
            unsafe {
                let sid = (&raw mut (*entry).SidStart).cast();
                (*entry).Mask & (FILE_READ_DATA | GENERIC_READ | GENERIC_ALL) != 0
                    && groups.into_iter().any(|it| IsWellKnownSid(sid, it) != 0)
            }
        })
    }
}

/// Waits for an exclusive lock on the byte at offset 2^62. The file must not be open for overlapped I/O.
pub(super) fn lock_distant_byte(file: &File) -> io::Result<()> {
    let offset = OVERLAPPED_0_0 {
        Offset: 0,
        OffsetHigh: 1 << 30,
    };
    let mut start = OVERLAPPED {
        Anonymous: OVERLAPPED_0 { Anonymous: offset },
        ..OVERLAPPED::default()
    };
    let handle = file.as_raw_handle();
    // SAFETY: the handle is open and synchronous, so the call has finished with `start` when it returns.
    check(unsafe { LockFileEx(handle, LOCKFILE_EXCLUSIVE_LOCK, 0, 1, 0, &raw mut start) })
}

pub(super) fn disk_space(directory: &Path) -> io::Result<Space> {
    let path = wide_path(directory)?;
    let mut free = 0;
    let mut total = 0;
    // SAFETY: the path ends with a zero, two pointers are to locals, and the last is optional.
    check(unsafe {
        GetDiskFreeSpaceExW(path.as_ptr(), &raw mut free, &raw mut total, null_mut())
    })?;
    Ok(Space {
        free,
        total,
        free_inodes: None,
    })
}

pub(super) fn volume_serial(file: &File) -> Option<u32> {
    let mut information = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the handle is open, and the pointer is to a local.
    let read = unsafe { GetFileInformationByHandle(file.as_raw_handle(), &raw mut information) };
    (read != 0).then_some(information.dwVolumeSerialNumber)
}

pub(super) fn is_disk_file(handle: BorrowedHandle<'_>) -> bool {
    // SAFETY: the call only queries the handle.
    unsafe { GetFileType(handle.as_raw_handle()) == FILE_TYPE_DISK }
}

pub(super) fn enable_escape_sequences(console: BorrowedHandle<'_>) -> bool {
    let handle = console.as_raw_handle();
    let mut mode = 0;
    // SAFETY: the handle is borrowed, and the pointer is to a local.
    unsafe {
        GetConsoleMode(handle, &raw mut mode) != 0
            && SetConsoleMode(handle, mode | ENABLE_VIRTUAL_TERMINAL_PROCESSING) != 0
    }
}

/// The time since boot, including standby and hibernation.
pub(crate) fn performance_counter() -> Duration {
    let mut count = 0;
    let mut frequency = 0;
    // Neither call can fail since Windows XP.
    QueryPerformanceCounter(&mut count);
    QueryPerformanceFrequency(&mut frequency);
    let count = count.unsigned_abs();
    let frequency = frequency.unsigned_abs().max(1);
    let nanos = (count % frequency).saturating_mul(1_000_000_000) / frequency;
    Duration::from_secs(count / frequency) + Duration::from_nanos(nanos)
}

/// In units of 100 ns.
fn ticks(time: FILETIME) -> u64 {
    u64::from(time.dwHighDateTime) << 32 | u64::from(time.dwLowDateTime)
}

pub(crate) fn thread_cpu_time() -> Duration {
    let [mut created, mut exited, mut kernel, mut user] = [FILETIME::default(); 4];
    // SAFETY: the thread's pseudo handle is always valid, and the pointers are to locals.
    unsafe {
        GetThreadTimes(
            GetCurrentThread(),
            &raw mut created,
            &raw mut exited,
            &raw mut kernel,
            &raw mut user,
        );
    }
    Duration::from_nanos((ticks(kernel) + ticks(user)).saturating_mul(100))
}

/// When a key below `HKEY_LOCAL_MACHINE` was last written.
pub(super) fn registry_write_time(key: &str) -> Option<u64> {
    let name = wide(key);
    let mut key = null_mut();
    // SAFETY: the name ends with a zero, and the other pointer is to a local.
    let status = unsafe {
        RegOpenKeyExW(
            HKEY_LOCAL_MACHINE,
            name.as_ptr(),
            0,
            KEY_QUERY_VALUE,
            &raw mut key,
        )
    };
    if status != 0 {
        return None;
    }
    let mut time = FILETIME::default();
    let skip = null_mut();
    // SAFETY: the key is open, and is closed once. Every result is optional, and the last pointer is to a local.
    let status = unsafe {
        let status = RegQueryInfoKeyW(
            key,
            null_mut(),
            skip,
            null(),
            skip,
            skip,
            skip,
            skip,
            skip,
            skip,
            skip,
            &raw mut time,
        );
        RegCloseKey(key);
        status
    };
    (status == 0).then(|| ticks(time))
}

/// A 32-bit value of a key below `HKEY_LOCAL_MACHINE`.
pub(super) fn registry_number(key: &str, name: &str) -> Option<u32> {
    let key = wide(key);
    let name = wide(name);
    let mut number = 0_u32;
    let mut bytes = u32::BITS / 8;
    // SAFETY: both names end with a zero, and `bytes` is the size of `number`.
    let status = unsafe {
        RegGetValueW(
            HKEY_LOCAL_MACHINE,
            key.as_ptr(),
            name.as_ptr(),
            RRF_RT_REG_DWORD,
            null_mut(),
            (&raw mut number).cast(),
            &raw mut bytes,
        )
    };
    (status == 0).then_some(number)
}

pub(crate) fn host_name() -> String {
    const CAPACITY: u32 = 256;
    let mut name = [0; CAPACITY as usize];
    let mut length = CAPACITY;
    // SAFETY: `length` is the capacity of the buffer.
    let read = unsafe {
        GetComputerNameExW(
            ComputerNamePhysicalDnsHostname,
            name.as_mut_ptr(),
            &raw mut length,
        )
    };
    let name = name.get(..length as usize).filter(|_| read != 0);
    String::from_utf16_lossy(name.unwrap_or_default())
}

pub(crate) fn handle_count() -> Option<usize> {
    let mut count = 0;
    // SAFETY: the process's pseudo handle is always valid, and the pointer is to a local.
    let read = unsafe { GetProcessHandleCount(GetCurrentProcess(), &raw mut count) };
    (read != 0).then_some(count as usize)
}

#[cfg(feature = "net")]
pub(super) fn set_socket_option(
    socket: std::os::windows::io::BorrowedSocket<'_>,
    level: i32,
    option: i32,
    value: u32,
) -> io::Result<()> {
    use std::os::windows::io::AsRawSocket as _;
    use windows_sys::Win32::Networking::WinSock::setsockopt;

    let socket = socket
        .as_raw_socket()
        .try_into()
        .map_err(io::Error::other)?;
    let value = value.to_ne_bytes();
    // SAFETY: the socket is borrowed, and the value has four bytes.
    let status = unsafe { setsockopt(socket, level, option, value.as_ptr(), 4) };
    check((status == 0).into())
}

/// Passes console events to a function, on a new thread each. It returns whether it has handled the event. A later call replaces it.
#[cfg(feature = "program")]
pub(super) fn set_console_handler(
    handler: impl Fn(u32) -> bool + Send + Sync + 'static,
) -> io::Result<()> {
    use std::sync::{Arc, Mutex, PoisonError};
    use windows_sys::Win32::System::Console::SetConsoleCtrlHandler;

    type Handler = Arc<dyn Fn(u32) -> bool + Send + Sync>;
    static HANDLER: Mutex<Option<Handler>> = Mutex::new(None);

    extern "system" fn dispatch(event: u32) -> i32 {
        let handler = HANDLER
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        handler.is_some_and(|handler| handler(event)).into()
    }

    let mut current = HANDLER.lock().unwrap_or_else(PoisonError::into_inner);
    if current.is_none() {
        // SAFETY: the function has the signature of a handler, and may run on any thread at any time.
        check(unsafe { SetConsoleCtrlHandler(Some(dispatch), 1) })?;
    }
    *current = Some(Arc::new(handler));
    Ok(())
}

/// Ends the process without running any more of its code.
#[cfg(feature = "program")]
pub(super) fn terminate(code: u32) {
    use windows_sys::Win32::System::Threading::TerminateProcess;

    // SAFETY: the process's pseudo handle is always valid.
    unsafe { TerminateProcess(GetCurrentProcess(), code) };
}

/// Makes standard input look absent from now on, but leaves its handle open.
#[cfg(feature = "program")]
pub(super) fn detach_standard_input() -> io::Result<()> {
    use windows_sys::Win32::System::Console::{STD_INPUT_HANDLE, SetStdHandle};

    // SAFETY: no handle is closed, and the standard library reads a null handle as empty.
    check(unsafe { SetStdHandle(STD_INPUT_HANDLE, null_mut()) })
}

/// Keeps RocksDB's threads from corrupting the heap when they end.
///
/// With mingw-w64, an ending thread runs one cleanup for each pthread key, in the order in which the keys were created. GCC's emulated
/// thread-local storage frees the `thread_local` objects in one, and libstdc++ runs their destructors in another. The first use of an
/// object would create the keys in that wrong order. Registering a destructor before the C++ initializers creates libstdc++'s key first.
#[cfg(all(feature = "net", target_env = "gnu"))]
#[used]
#[unsafe(link_section = ".CRT$XCU")]
static ORDER_THREAD_CLEANUP: extern "C" fn() = {
    unsafe extern "C" {
        fn __cxa_thread_atexit(
            destructor: extern "C" fn(*mut c_void),
            object: *mut c_void,
            library: *mut c_void,
        ) -> std::ffi::c_int;
    }

    extern "C" fn do_nothing(_object: *mut c_void) {}

    extern "C" fn register() {
        // SAFETY: the destructor ignores its object, and no library needs to stay loaded.
        unsafe { __cxa_thread_atexit(do_nothing, null_mut(), null_mut()) };
    }

    register
};
