//! The launcher: the first program of a job's process. It starts a session, and then executes the job's command in its
//! own place, so that the command is a child of the worker.
//!
//! The session leaves the command without a controlling terminal: Ctrl-C reaches only the worker, and a password
//! prompt fails at once instead of stopping the command. Starting a session between `fork` and `exec` would need unsafe
//! code.

use rustix::io::Errno;
use std::{
    ffi::OsString,
    io::{self, Write as _},
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Command, ExitCode},
};

/// The launcher's `argv[0]`.
pub(super) const PROCESS_NAME: &str = "job-launcher";
/// Environment variable with a job's unique id. Descendants inherit it, which identifies them after they have left the
/// job's session.
pub(super) const JOB_ID_ENV: &str = "HIGHWATER_JOB_ID";
/// Exit status of a launcher that could not execute its command. Only the worker sees it.
const LAUNCH_FAILED_STATUS: u8 = 127;

/// Returns a command that runs this program under another name.
pub(super) fn helper_command(name: &str) -> io::Result<Command> {
    // The link still works after an upgrade has replaced the file.
    let link = Path::new("/proc/self/exe");
    let mut command = if link.exists() { Command::new(link) } else { Command::new(std::env::current_exe()?) };
    command.arg0(name);
    Ok(command)
}

/// Returns a command that runs `program_and_arguments` through the launcher.
pub(super) fn command(program_and_arguments: &[OsString]) -> io::Result<Command> {
    let mut command = helper_command(PROCESS_NAME)?;
    command.arg(std::process::id().to_string()).args(program_and_arguments);
    Ok(command)
}

/// Runs the launcher. Returns only if the command could not be executed, after reporting that on stderr.
pub(super) fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    let Err(error) = execute(args);
    let job_id = std::env::var(JOB_ID_ENV).unwrap_or_default();
    let report = format!("{}{}", report_prefix(&job_id), error.raw_os_error().unwrap_or(Errno::INVAL.raw_os_error()));
    let _ = io::stderr().write_all(report.as_bytes());
    ExitCode::from(LAUNCH_FAILED_STATUS)
}

fn execute(mut args: impl Iterator<Item = OsString>) -> io::Result<!> {
    let worker: Option<u32> = args.next().and_then(|pid| pid.to_str()?.parse().ok());
    let program = args.next().ok_or(Errno::INVAL)?;

    rustix::process::setsid()?;
    // Ends the command even if the watchdog is killed together with the worker.
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    if worker != Some(std::os::unix::process::parent_id()) {
        return Err(Errno::SRCH.into());
    }

    Err(Command::new(program).args(args).exec())
}

/// Recognizes a launcher's report on stderr. It names the job's id, so a record's contents cannot pass for one.
pub(super) fn parse_error_report(stderr: &[u8], job_id: &str) -> Option<io::Error> {
    let code = stderr.strip_prefix(report_prefix(job_id).as_bytes())?;
    Some(io::Error::from_raw_os_error(str::from_utf8(code).ok()?.parse().ok()?))
}

fn report_prefix(job_id: &str) -> String {
    format!("{PROCESS_NAME} {job_id}: os error ")
}
