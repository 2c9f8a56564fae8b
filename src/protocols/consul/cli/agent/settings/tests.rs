//! Tests the conversion of Consul's keys for a server.

use quorate_base::meter::Meter;
use quorate_consul::codecs::hcl;

use super::super::raw_settings::{RawSettings, read};
use super::*;
use quorate_cli::error::message;

fn build_plan(flags: &[&str], file: &str) -> Result<StartupPlan> {
    let mut settings = Settings::new();
    let mut raw_settings = RawSettings::default();
    raw_settings.add(&hcl::parse(file, &Meter::unlimited()).unwrap().unwrap(), "");
    let mut warnings = raw_settings.apply(&mut settings)?;
    let flags: Vec<String> = flags.iter().map(|flag| flag.to_string()).collect();
    let raw_settings = read(&flags)?;
    warnings.extend(raw_settings.apply(&mut settings)?);

    let registry = Registry::new(quorate_api::Protocols::new().with::<Consul>().with::<Dns>());
    let mut plan = settings.into_plan(&registry, RawConfig::new(&registry))?;
    plan.warnings.splice(..0, warnings);
    Ok(plan)
}

#[test]
fn an_agents_file_becomes_a_configuration() {
    let file = r#"
            server = true
            data_dir = "/d"
            node_name = "one"
            ports { http = 1, dns = -1, grpc = 5 }
            acl = { enabled = true, default_policy = "deny",
                    tokens { initial_management = "root" } }
            dns_config { service_ttl { "*" = "5s" }, max_stale = "1s" }
            telemetry { prometheus_retention_time = "1h" }
            check { id = "up", name = "up", ttl = "10s", service_id = "web" }
            service { name = "web", port = 80, token = "own",
                      check { http = "http://x", interval = "1s" } }
            ui_config { enabled = true }
            colour = "red"
        "#;
    let plan = build_plan(&["-http-port=7", "-log-level", "ERR"], file).unwrap();
    assert_eq!(
        plan.endpoint,
        Some(Endpoint::Tcp("127.0.0.1:7".parse().unwrap())),
        "a flag overrides a file"
    );
    assert_eq!(plan.config.listen.len(), 1, "{:?}", plan.config.listen);
    assert_eq!(
        (plan.config.log, &plan.config.data_dir),
        (tracing::Level::ERROR, &PathBuf::from("/d"))
    );
    let consul = plan.config.protocols.get::<Consul>();
    assert_eq!((consul.name.as_deref(), &*consul.secrets.management), (Some("one"), "root"));
    let registrations: Vec<_> =
        plan.definitions.iter().map(|definition| (definition.path, &*definition.token)).collect();
    assert_eq!(
        registrations,
        [("/v1/agent/service/register", "own"), ("/v1/agent/check/register", "root")]
    );
    assert_eq!(plan.definitions[0].body["check"]["interval"], "1s");
    let warnings =
        ["ui_config has no effect: there is no web interface", "ignoring unknown settings: colour"];
    assert_eq!(plan.warnings, warnings);
}

#[test]
fn servers_derive_node_and_cluster_ids_from_the_member_list() {
    let members = "-members=2=10.0.0.2:8300,1=10.0.0.1:8300";
    let flags = ["-server", "-data-dir=d", "-peer-secret=s", members, "-bind"];
    let config_for =
        |address: &str| build_plan(&[&flags[..], &[address][..]].concat(), "").unwrap().config;
    let first_config = config_for("10.0.0.1");
    let second_config = config_for("10.0.0.2");
    assert_eq!(
        (first_config.node.0, second_config.node.0, first_config.cluster),
        (1, 2, second_config.cluster)
    );
    assert!(first_config.cluster.is_some());
}

#[test]
fn https_is_served_with_the_certificates_that_consul_had() {
    let https_options = |file: &str| {
        let plan = build_plan(&["-dev"], &format!("ports {{ https = 8501 }}\n{file}")).unwrap();
        let listener = plan.config.listen.iter().find(|(listener, _)| *listener == TLS_LISTENER);
        assert_eq!((listener.unwrap().1.port(), &plan.warnings[..]), (8501, &[][..]));
        let options = plan.config.host_tls.unwrap().clients.unwrap();
        let [cert, key] = [&options.cert, &options.key].map(|file| file.display().to_string());
        (cert, key, options.ca.map(|ca| ca.display().to_string()), options.tls13_only)
    };
    let files = "cert_file = \"c\", key_file = \"k\", ca_file = \"a\", verify_outgoing = true";
    let expected_options = |cert: &str, ca: Option<&str>, tls13_only| {
        (cert.to_string(), "k".to_string(), ca.map(str::to_owned), tls13_only)
    };
    assert_eq!(https_options(files), expected_options("c", None, false));
    assert_eq!(
        https_options(&format!("{files}, verify_incoming_https = true")),
        expected_options("c", Some("a"), false)
    );
    let with_defaults =
        |extra: &str| format!("tls {{ defaults {{ {files}, verify_incoming = true }}, {extra} }}");
    assert_eq!(
        https_options(&with_defaults("grpc { use_auto_cert = true }")),
        expected_options("c", Some("a"), false)
    );
    let https_block =
        "https { cert_file = \"own\", verify_incoming = false, tls_min_version = \"TLSv1_3\" }";
    assert_eq!(https_options(&with_defaults(https_block)), expected_options("own", None, true));
    let two_blocks = format!("tls {{ defaults {{ {files} }} }}\ntls {{ {https_block} }}");
    assert_eq!(https_options(&two_blocks), expected_options("own", None, true));
}

#[test]
fn invalid_settings_are_rejected_with_a_hint() {
    for (flags, file, remedy) in [
        (&["-dev", "-node-id=1"][..], "", "UUID"),
        (&["-dev", "-datacenters=far"], "", "NAME=HOST:PORT"),
        (&["-server"], "", "data_dir cannot be empty"),
        (&["-server", "-data-dir=d", "-bootstrap-expect=3"], "", "-members"),
        (&["-server", "-data-dir=d", "-members=1=10.0.0.1:1,2=10.0.0.2:1"], "", "-bind"),
        (&["-dev", "-client={{ GetPrivateIP }}"], "", "templates are not supported"),
        (&["-dev", "-https-port=8501"], "key_file = \"k\"", "tls.defaults.cert_file is missing"),
        (
            &["-dev", "-https-port=1"],
            "cert_file = \"c\", key_file = \"k\", verify_incoming = true",
            "ca_file is",
        ),
        (&["-dev"], "tls { defaults { ca_path = \"/ca\" } }", "into one"),
        (
            &["-dev", "-bind=10.0.0.1", "-members=1=10.0.0.1:1,2=10.0.0.2:1"],
            "verify_outgoing = true",
            "node-ID.quorate",
        ),
        (&["-dev", "-http-port=-1"], "service { name = \"web\" }", "enable it"),
        (&["-dev", "-colour=red"], "", "-help"),
        (&["-dev"], "acl { enabled = true, default_policy = \"off\" }", "neither allow nor deny"),
    ] {
        let error = build_plan(flags, file).map(|plan| plan.endpoint).map_err(message).unwrap_err();
        assert!(error.contains(remedy), "{flags:?} {file}: {error}");
    }
    let dev_plan = build_plan(&["-dev", "-ui"], "").unwrap();
    assert!(
        dev_plan.is_ephemeral
            && dev_plan.endpoint == Some(Endpoint::Tcp("127.0.0.1:8500".parse().unwrap()))
    );
}

#[test]
fn a_restriction_that_cannot_be_enforced_is_rejected() {
    for file in [
        r#"http_config { block_endpoints = ["/v1/acl"] }"#,
        r#"http_config { allow_write_http_from = ["10.0.0.0/8"] }"#,
        "acl { enable_key_list_policy = true }",
    ] {
        assert!(
            build_plan(&[], file).is_err_and(|error| message(error).contains("is not supported")),
            "{file}"
        );
    }
}
