"""The nginx of `[php]` serves nothing that a `.htaccess` file protects. PHP does not run, so a script gives 502."""

import os
import shutil
import socket
import subprocess
import tempfile
from pathlib import Path

import pytest

from images.services import htaccess
from images.services.schema import Apache, Php, ServiceDescription
from images.services.web_presets import web_tier
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.needs("root", "/usr/sbin/nginx", htaccess.MODULE)]
RUNS = 502
FILES = ("index.php", "a.txt", "a.css", "a.css.gz", "d/index.html", "d/a.txt", "d/a.php", "d/e/a.txt", "ü/a.txt")
DENY = "Require all denied"
TO_INDEX = "RewriteEngine On\nRewriteCond %{REQUEST_FILENAME} !-f\nRewriteCond %{REQUEST_FILENAME} !-d\n"
TO_INDEX += "RewriteRule . /index.php [L]\n"


class Site:
    def __init__(self, directory):
        self.directory, self.root = directory, directory / "root"
        php = Php(str(self.root), "/index.php", ["^/closed/"], {"/media/": str(directory / "media")})
        self.tier = web_tier(ServiceDescription("shop", php=php))
        for path, text in self.tier.files.items():
            if path.startswith("/etc/spare/"):
                self.write(self.moved(path), self.moved(text))

    def moved(self, text):
        return text.replace("/etc/spare", str(self.directory)).replace("/run/spare-web", str(self.directory))

    def write(self, name, text):
        (path := self.root / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def reset(self, rules):
        for name in ("root", "media"):
            shutil.rmtree(self.directory / name, ignore_errors=True)
        for name in (*FILES, "../media/a.txt", "../media/d/a.txt"):
            self.write(name, "content")
        for directory, text in rules.items():
            self.write(f"{directory}/.htaccess", text)

    def status(self, request):
        line = request if " " in request else f"GET {request}"
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(60)
            connection.connect(str(self.directory / "http.sock"))
            connection.sendall(f"{line} HTTP/1.0\r\nHost: shop.test\r\n\r\n".encode())
            return int(connection.makefile("rb").readline().split()[1])

    def check(self):
        (step,) = self.tier.checks
        return subprocess.run(self.moved(step.run), shell=True, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def site():
    with tempfile.TemporaryDirectory() as name:
        os.chmod(name, 0o755)
        site = Site(Path(name))
        with subprocess.Popen(["/usr/sbin/nginx", "-e", "stderr", "-c", f"{name}/nginx.conf"]) as nginx:
            try:
                until(Path(name, "nginx.pid").exists, "nginx listens")
                yield site
            finally:
                nginx.terminate()


CASES = [
    ({}, {"/a.txt": 200, "/d/": 200, "/": RUNS, "/d/a.php/x": RUNS, "/page": RUNS, "/spare-htaccess": 404}),
    (
        {"d": DENY},
        dict.fromkeys(("/d/", "/d/a.txt", "/d/a.php/x", "/d/e/a.txt", "//%64//a.txt", "/x/../d/a.txt"), 403)
        | {"/a.txt": 200, "POST /d/a.php": 403},
    ),
    ({"ü": DENY}, {"/%C3%BC/a.txt": 403}),
    ({"ü": "Options -Indexes"}, {"/%C3%BC/a.txt": 200}),
    ({"d": "\ufeffdeny from ALL\r\n"}, {"/d/a.txt": 403}),
    ({"d": "Order allow,deny"}, {"/d/a.txt": 403}),
    ({"d": "Order Deny,Allow\nDeny from all\n<Files *.txt>\nAllow from all\n</Files>"}, {"/d/a.txt": 200, "/d/": 403}),
    ({"d": DENY, "d/e": "Require all granted"}, {"/d/a.txt": 403, "/d/e/a.txt": 200}),
    ({".": f'<FilesMatch "(?i)\\.TXT$">\n{DENY}\n</FilesMatch>', "d": "Require all granted"}, {"/d/a.txt": 403}),
    ({".": f'<Files ~ "^a\\.php$">\n{DENY}\n</Files>'}, {"/d/a.php/b.css": 403, "/d/a.txt": 200}),
    ({"d": f"<Files index.html>\n{DENY}\n</Files>"}, {"/d/": 403, "/d/a.txt": 200}),
    ({"d": f"<IfModule !mod_authz_core.c>\nNonsense\n</IfModule>\n# {DENY}"}, {"/d/a.txt": 200}),
    ({"d": f"<IfModule a>\n<IfVersion >= 2.4>\n{DENY}\n</IfVersion>\n</IfModule>"}, {"/d/a.txt": 403}),
    ({"d": f"<IfVersion < 2.4>\n{DENY}\n</IfVersion>"}, {"/d/a.txt": 200}),
    ({"d": f"<LimitExcept GET>\n{DENY}\n</LimitExcept>"}, {"HEAD /d/a.php": RUNS, "POST /d/a.php": 403}),
    ({"../media/d": DENY}, {"/media/d/a.txt": 403, "/media/a.txt": 200}),
    ({"../media": DENY}, {"/media/a.txt": 403}),
    ({".": f"<Files a.txt>\n{DENY}\n</Files>"}, {"/media/a.txt": 403}),
    ({"d": "php_flag engine off"}, {"/d/a.php": 403, "/d/a.txt": 200}),
    ({"d": "SetHandler none"}, {"/d/a.php": 403, "/d/a.txt": 200}),
    ({"d": "AddHandler application/x-httpd-php .php .txt"}, {"/d/a.php": RUNS, "/d/a.txt": 403}),
    ({".": "RedirectMatch 404 \\.txt$\nRedirect /d /x"}, {"/a.txt": 403, "/d/a.php": 403, "/a.css": 200}),
    ({".": TO_INDEX}, {"/a.txt": 200, "/page": RUNS, "/": RUNS, "/d/a.php": RUNS}),
    ({".": "RewriteRule ^D/ - [NC,F]\n" + TO_INDEX}, {"/d/a.txt": 403, "/d/none": 403, "/a.txt": 200}),
    ({".": "RewriteRule ^d/e - [L]\nRewriteRule ^d/ - [R=404]"}, {"/d/a.txt": 403, "/d/e/a.txt": 200}),
    ({".": "RewriteRule ^(.*)$ public/$1"}, {"/a.txt": 403, "/d/a.php": 403}),
    ({"d": "RewriteRule (.*) a.php?file=$1"}, {"/d/a.txt": 403, "/d/": 403, "/d/a.php": RUNS}),
    ({".": "RewriteCond %{HTTPS} off\nRewriteRule ^ https://%{HTTP_HOST}%{REQUEST_URI} [R,L]"}, {"/a.txt": 200}),
    ({".": "RewriteCond %{REQUEST_FILENAME}\\.gz -s\nRewriteRule ^(.*)\\.css $1\\.css\\.gz"}, {"/a.css": 200}),
    (
        {".": "RewriteCond %{QUERY_STRING} a [OR]\nRewriteCond %{REQUEST_METHOD} =POST\nRewriteRule ^ - [F]"},
        {"/?a": 403, "POST /?b": 403, "/?b": RUNS},
    ),
    (
        {".": 'RewriteCond %{ENV:REDIRECT_STATUS} =""\nRewriteRule ^index\\.php - [F]'},
        {"/index.php": 403, "/page": RUNS},
    ),
    ({".": "RewriteRule ^index\\.php/?(.*) /$1 [R=301,L]"}, {"/index.php": RUNS, "/index.php/page": RUNS}),
    ({".": TO_INDEX}, {"/d/a.php/page": RUNS}),
    ({"d": "RewriteCond %{SCRIPT_FILENAME} \\.php$\nRewriteRule ^ - [F]"}, {"/d/a.php/x": 403, "/d/a.txt": 200}),
    ({"d": "RewriteRule ^a.php/x$ - [L]\nRewriteRule ^ - [F]"}, {"/d/a.php/x": RUNS, "/d/a.php/x%0A": 403}),
    ({".": f'<FilesMatch "\\\\.txt$">\n{DENY}\n</FilesMatch>'}, {"/a.txt": 403, "/a.css": 200}),
    ({".": f"<Files [^b].txt>\n{DENY}\n</Files>"}, {"/a.txt": 403}),
    ({"d": f"<Limit HEAD>\n{DENY}\n</Limit>"}, {"/d/a.txt": 403}),
    ({"d": "RemoveType .php"}, {"/d/a.php": 403, "/d/a.txt": 200}),
    ({".": "RewriteRule ^a.txt - [F]", "d": "RewriteOptions Inherit"}, {"/d/a.txt": 403, "/d/": 200}),
    ({".": "RewriteOptions InheritDown\nRewriteRule txt - [F]", "d": "RewriteEngine On"}, {"/d/a.txt": 403}),
    ({".": "RewriteRule txt - [F]", "d": "RewriteEngine On"}, {"/d/a.txt": 200}),
    ({".": "RewriteRule txt - [E=a:1]\nRewriteCond %{ENV:a} 1\nRewriteRule ^ - [F]"}, {"/a.txt": 403, "/a.css": 200}),
]


@pytest.mark.parametrize(("rules", "statuses"), CASES)
def test_a_file_that_appears_while_nginx_runs_is_applied(site, rules, statuses):
    site.reset(rules)
    assert {request: site.status(request) for request in statuses} == statuses
    assert site.check().returncode == 0


@pytest.mark.parametrize(
    "text",
    [
        *("AuthType Basic\nRequire valid-user", "Require ip 192.0.2.1", "Deny from 192.0.2.1", "SSLRequireSSL"),
        *('<If "true">\nRequire all denied\n</If>', "RewriteCond %{TIME_DAY} 1", "RewriteRule ( -", "</Files>"),
        *("SetEnvIf Request_URI txt a=1\nRewriteCond %{ENV:a} 1\nRewriteRule ^ - [F]", "AuthMerging And"),
        *("php_value auto_prepend_file login.php", "<Files a.txt>\nRequire valid-user\n</Files>"),
    ],
)
def test_a_rule_that_cannot_be_applied_closes_its_files_and_fails_the_build(site, text):
    site.reset({"d": text})
    assert (site.status("/d/a.txt"), site.status("/a.txt")) == (403, 200)
    done = site.check()
    assert (done.returncode, done.stdout.startswith(f"{site.root}/d/.htaccess: ")) == (1, True)
    (site.root / "d").rename(site.root / "closed")
    (site.root / "loop").symlink_to(".")
    assert site.check().returncode == 0


def test_rules_that_cannot_be_read_close_their_directory(site):
    site.reset({"d": DENY})
    (site.root / "d/.htaccess").chmod(0o600)
    assert (site.status("/d/a.txt"), site.check().returncode) == (500, 1)


def test_a_directory_whose_name_is_not_utf8_is_protected(site):
    site.reset({"\udcfc": DENY})
    site.write("\udcfc/a.txt", "content")
    assert site.status("/%FC/a.txt") == 403


def test_apache_must_be_told_what_to_do_with_a_file(tmp_path):
    def fails(config=""):
        checks = web_tier(ServiceDescription("shop", apache=Apache(str(tmp_path), config=config))).checks
        return any(subprocess.run(["sh", "-ec", step.run], check=False).returncode for step in checks)

    assert not fails()
    (tmp_path / ".htaccess").write_text(DENY)
    assert fails()
    assert not fails(f"<Directory {tmp_path}>\nAllowOverride All\n</Directory>")


def test_apache_ignores_a_later_file_only_where_it_is_told_to():
    def configuration(config):
        return web_tier(ServiceDescription("shop", apache=Apache("/srv", config=config))).files[
            "/etc/spare/apache.conf"
        ]

    assert "<Directory />\n  AllowOverrideList ServerSignature\n" in configuration("")
    assert "AllowOverrideList None" not in configuration("# AllowOverride None\nAllowOverride All")
    assert " allowoverride none\nAllowOverrideList None\n" in configuration("<Directory /srv>\n allowoverride none")
