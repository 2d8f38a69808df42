//! The program: parses arguments and returns the exit code.

use std::process::ExitCode;

use weir_cli::{Cli, Command, rejected, stderr};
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
    let exit = match cli.command {
        Command::Bench(bench) => weir_bench::run(&bench),
        Command::Check(check) => match &check.machine {
            Some(machine) => weir_machine::check(machine),
            None => weir_node::check(check.config.path(), check.print),
        },
        Command::Config(config) => weir_node::explain_config(&config),
        Command::Ctl(ctl) => return weir_ctl::run(&ctl).into(),
        Command::Demo(demo) => weir_node::demo::run(&demo),
        Command::Explain(explain) => return weir_ctl::explain(&explain).into(),
        Command::Export(export) => weir_node::export(&export, weir_ctl::export),
        Command::Import(import) if weir_manifests::are_meant(&import) => {
            weir_manifests::run(&import)
        }
        Command::Import(import) => weir_import::run(
            &import,
            |path| Ok(config_file::load(path)?.1),
            weir_node::tls_files,
        ),
        Command::Man(man) => return weir_ctl::man(&man).into(),
        Command::Plan(plan) => return weir_ctl::plan(&plan).into(),
        Command::Run(run) if run.only_checks() => weir_node::check(run.config.path(), run.print),
        Command::Run(run) => weir_node::run(&run),
        Command::Top(top) => return weir_ctl::top(&top).into(),
        Command::Sim(sim) => weir_sim::command::run(&sim),
    };
    stderr::finish();
    exit.into()
}
