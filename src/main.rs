//! The program: parses arguments and returns the exit code.

use std::process::ExitCode;

use weir_cli::{Cli, Task, rejected, stderr};
use weir_host::config_file;

fn main() -> ExitCode {
    // A release compiles only this crate with the feature.
    if cfg!(target_feature = "crt-static") {
        weir_runtime::name_service::confine();
    }
    let cli = match Cli::parse_words(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => return rejected(&error).into(),
    };
    let exit = match cli.task() {
        Task::Bench(bench) => weir_bench::run(&bench),
        Task::Check { file, print } => weir_node::check(&file, print),
        Task::CheckMachine(args) => weir_machine::check(&args),
        Task::Config(config) => weir_node::explain_config(&config),
        Task::Ctl(ctl) => return weir_ctl::run(&ctl).into(),
        Task::Demo(demo) => weir_node::demo::run(&demo),
        Task::Explain(explain) => return weir_ctl::explain(&explain).into(),
        Task::Export(export) => weir_node::export(&export, weir_ctl::export),
        Task::Import(import) if weir_manifests::are_meant(&import) => weir_manifests::run(&import),
        Task::Import(import) => weir_import::run(
            &import,
            |path| Ok(config_file::load(path)?.1),
            weir_node::tls_files,
        ),
        Task::Man(man) => return weir_ctl::man(&man).into(),
        Task::Plan(plan) => return weir_ctl::plan(&plan).into(),
        Task::Run(start) => weir_node::run(&start),
        Task::Top(top) => return weir_ctl::top(&top).into(),
        Task::Sim(sim) => weir_sim::command::run(&sim),
    };
    stderr::finish();
    exit.into()
}
