//! Real servers with their default settings, apart from TLS and access from the lab. Each logs to standard error.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Host, Process, eventually};

const START_TIMEOUT: Duration = Duration::from_secs(180);

pub(super) struct Program {
    pub(super) name: &'static str,
    /// Names the directory that the script finds at `$ROOT`.
    variable: &'static str,
    script: &'static str,
    /// What it logs once it is ready.
    ready: &'static str,
}

const DEBIAN: &str = "KUBE_VIP_SERVERS";

pub(super) const MYSQL: Program = Program {
    name: "mysql",
    variable: "KUBE_VIP_MYSQL",
    script:
        "set -- $ROOT/bin/mysqld --no-defaults --datadir=$PWD/data --socket=$PWD/socket --mysqlx=0
        $@ --initialize-insecure
        exec $@ --init-file=$PWD/users.sql --ssl-cert=$PWD/cert --ssl-key=$PWD/key",
    ready: "ready for connections",
};

pub(super) const MARIADB: Program = Program {
    name: "mariadb",
    variable: DEBIAN,
    script: "set -- --no-defaults --basedir=$ROOT/usr --datadir=$PWD/data --innodb-log-file-size=8M
        $ROOT/usr/bin/mariadb-install-db $@ --force --skip-test-db
        exec $ROOT/usr/sbin/mariadbd $@ --socket=$PWD/socket --init-file=$PWD/users.sql \
            --ssl-cert=$PWD/cert --ssl-key=$PWD/key",
    ready: "ready for connections",
};

pub(super) const POSTGRESQL: Program = Program {
    name: "postgresql",
    variable: DEBIAN,
    script: "PATH=$ROOT/usr/lib/postgresql/15/bin:$PATH
        initdb --no-sync --locale=C -U postgres data
        echo 'host all postgres all scram-sha-256\nhostssl all secure all scram-sha-256' >data/pg_hba.conf
        exec postgres -D data -h '*' -k '' -l -c ssl_cert_file=$PWD/cert -c ssl_key_file=$PWD/key",
    ready: "ready to accept connections",
};

pub(super) const REDIS: Program = Program {
    name: "redis",
    variable: DEBIAN,
    script: "ln -s $(command -v redis-check-rdb) redis-server
        exec ./redis-server --protected-mode no --tls-port 6380 --tls-auth-clients no \
            --tls-cert-file cert --tls-key-file key >&2",
    ready: "Ready to accept connections",
};

pub(super) const NGINX: Program = Program {
    name: "nginx",
    variable: DEBIAN,
    script: r#"paths=$(printf '%s_temp_path temp; ' client_body proxy fastcgi uwsgi scgi)
        echo "daemon off; master_process off; pid pid; error_log stderr notice; events {}
            http { $paths access_log off; ssl_certificate cert; ssl_certificate_key key;
            server { listen 8080; listen 8443 ssl; return 200 ok; } }" >config
        exec $ROOT/usr/sbin/nginx -p $PWD -c config -e stderr"#,
    ready: "getrlimit",
};

const USERS: &str = "CREATE USER probe;\nCREATE USER secure REQUIRE SSL;\n";

/// Creates a certificate for the name `db.test`, which is its own CA, and returns its path.
pub(super) fn certify(host: &Host) -> Result<String> {
    let directory = host.directory().display();
    host.shell(&format!(
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout {directory}/key -out {directory}/cert -subj /CN=db.test \
         -addext subjectAltName=DNS:db.test -addext basicConstraints=CA:false"
    ))?;
    Ok(format!("{directory}/cert"))
}

impl Program {
    /// Runs it as `nobody`, with the certificate of [`certify`].
    pub(super) fn start(&self, host: &Host) -> Result<Process> {
        let Self { name, variable, script, ready } = self;
        let root = std::env::var(variable).with_context(|| format!("{variable} is not set"))?;
        fs::write(host.directory().join("users.sql"), USERS)?;
        host.shell(&format!(
            "chmod 755 /run; install -d -o nobody /run/{name} /run/{name}/root; mount --bind '{root}' /run/{name}/root
             cd {}; install -o nobody -m 600 key cert users.sql /run/{name}",
            host.directory().display()
        ))?;

        let script = format!(
            "cd /run/{name}; ROOT=$PWD/root
             export TMPDIR=$PWD LD_LIBRARY_PATH=$ROOT/usr/lib/x86_64-linux-gnu\n{script}"
        );
        let mut command = host.command("setpriv");
        command.args(["--reuid=nobody", "--regid=nogroup", "--clear-groups", "sh", "-ec", &script]);
        let mut process = host.spawn(name, command)?;

        eventually(START_TIMEOUT, name, || {
            ensure!(
                process.log().contains(ready) || process.ended()?.is_some(),
                "{}",
                process.log()
            );
            Ok(())
        })?;
        process.expect_running().with_context(|| process.output())?;
        Ok(process)
    }
}
