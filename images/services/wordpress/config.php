<?php
// Site settings.  Debian's wp-config.php loads this file.

// MariaDB identifies the user by the Unix socket.
define('DB_NAME', 'wordpress');
define('DB_USER', 'www-data');
define('DB_PASSWORD', '');
define('DB_CHARSET', 'utf8mb4');

foreach (['AUTH', 'SECURE_AUTH', 'LOGGED_IN', 'NONCE'] as $purpose) {
    foreach (["{$purpose}_KEY", "{$purpose}_SALT"] as $name) {
        define($name, hash_hmac('sha256', $name, file_get_contents('/etc/spare/secrets/secret_key')));
    }
}

// The site answers under the address that the client used.  To allow only one, use getenv('SITE_URL') here.
$scheme = ($_SERVER['HTTP_X_FORWARDED_PROTO'] ?? '') === 'https' ? 'https' : 'http';
$has_host = preg_match('/^[\w.:\[\]-]+$/D', $_SERVER['HTTP_HOST'] ?? '');
define('WP_HOME', $has_host ? "$scheme://{$_SERVER['HTTP_HOST']}" : getenv('SITE_URL'));
define('WP_SITEURL', WP_HOME);

// The cell requests wp-cron.php.
define('DISABLE_WP_CRON', true);
// Code changes only with a new image, unless service.toml lists its directory as state.
define('DISALLOW_FILE_MODS', !in_array('/var/lib/wordpress/wp-content', explode(':', getenv('STATE_DIRECTORIES'))));
define('FS_METHOD', 'direct');
define('AUTOMATIC_UPDATER_DISABLED', true);

require_once '/usr/share/wordpress/wp-includes/plugin.php';

add_filter('wp_mail_from', fn() => getenv('MAIL_FROM'));
// The client chooses WP_HOME, so it could have another user's link for a password reset point to its own server.
add_filter('wp_mail', fn($mail) => ['message' => str_replace(WP_HOME, getenv('SITE_URL'), $mail['message'])] + $mail);

// No update checks or pingbacks.  Remove the first filter if you allow calls with [[outside]].
add_filter('pre_http_request', fn() => new WP_Error('http_request_not_executed', 'This site makes no outside calls.'));
add_action('init', function () {
    foreach (['_maybe_update_core', '_maybe_update_plugins', '_maybe_update_themes'] as $check) {
        remove_action('admin_init', $check);
    }
    foreach (['wp_version_check', 'wp_update_plugins', 'wp_update_themes', 'do_pings'] as $event) {
        remove_all_actions($event);
    }
});
