"""Roundcube, which no cell can serve: its mail is in an IMAP server."""

from functools import partial

from tests.containers.local_images import base_layer

FIRST_PAGE = "/"
LEFT_OUT = ()
REFUSAL = "ROUNDCUBEMAIL_DEFAULT_HOST"
_ENTRY = """#!/bin/bash
chown www-data /var/roundcube/db
cat > /etc/roundcube/config.inc.php <<END
<?php
\\$config['db_dsnw'] = 'sqlite:////var/roundcube/db/sqlite.db?mode=0646';
\\$config['imap_host'] = '${ROUNDCUBEMAIL_DEFAULT_HOST:-localhost}:${ROUNDCUBEMAIL_DEFAULT_PORT:-143}';
\\$config['smtp_host'] = '${ROUNDCUBEMAIL_SMTP_SERVER:-localhost}:587';
\\$config['log_driver'] = 'stdout';
\\$config['temp_dir'] = '/tmp';
END
exec "$@"
"""
_SITE = "DocumentRoot /var/lib/roundcube/public_html\n<Directory /var/lib/roundcube>\nRequire all granted\n</Directory>"
FILES = {"docker-entrypoint.sh": _ENTRY, "etc/apache2/sites-available/000-default.conf": _SITE}
CONFIG = {
    "Entrypoint": ["/docker-entrypoint.sh"],
    "Cmd": ["apache2ctl", "-DFOREGROUND"],
    "Env": ["PATH=/usr/sbin:/usr/bin:/bin"],
    "ExposedPorts": {"80/tcp": {}},
    "Volumes": {"/var/roundcube/db": {}},
}
_PACKAGES = ("apache2", "dbconfig-no-thanks", "libapache2-mod-php", "roundcube-core", "roundcube-sqlite3")
base = partial(base_layer, *_PACKAGES, is_installed=True)
