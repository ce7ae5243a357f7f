<?php
// Management commands: install, migrate, reset-password USER.  Debian 12 has no package of WP-CLI.

function fail(string $message): never
{
    fwrite(STDERR, "$message\n");
    exit(1);
}

// Replaces the function of WordPress that announces the installation by mail.
function wp_new_blog_notification(): void
{
}

$subcommand = $argv[1] ?? '';
$_SERVER['HTTP_HOST'] = explode('://', getenv('SITE_URL'))[1];
$_SERVER['HTTP_X_FORWARDED_PROTO'] = parse_url(getenv('SITE_URL'), PHP_URL_SCHEME);
define('WP_INSTALLING', $subcommand !== 'reset-password');
require '/usr/share/wordpress/wp-load.php';
require ABSPATH . 'wp-admin/includes/upgrade.php';

if ($subcommand === 'install') {
    wp_install('WordPress in a cell', 'admin', 'admin@example.org', true, '', wp_slash(getenv('ADMIN_PASSWORD')));
    // Pingbacks and avatars involve other sites.
    update_option('default_pingback_flag', 0);
    update_option('default_ping_status', 'closed');
    update_option('ping_sites', '');
    update_option('show_avatars', 0);
    $wp_rewrite->set_permalink_structure('/%postname%/');
    delete_option('rewrite_rules');
} elseif ($subcommand === 'migrate') {
    wp_upgrade();
    echo 'The database is at version ', get_option('db_version'), ".\n";
} elseif ($subcommand === 'reset-password') {
    $user = get_user_by('login', $argv[2] ?? '') ?: fail('Give the name of an existing user.');
    $password = wp_generate_password(24, false);
    wp_set_password($password, $user->ID);
    echo "$password\n";
} else {
    fail('Usage: manage.php install | migrate | reset-password USER');
}
