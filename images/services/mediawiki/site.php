<?php
// Site settings.  They override those that the installer wrote into LocalSettings.php.

// The wiki answers under the address that the client used.  To allow only one, remove these lines.
if (preg_match('/^[\w.:\[\]-]+$/D', $_SERVER['HTTP_HOST'] ?? '')) {
    $wgServer = WebRequest::detectProtocol() . '://' . $_SERVER['HTTP_HOST'];
}

$wgSecretKey = hash('sha256', file_get_contents('/etc/spare/secrets/secret_key'));
$wgEnableUploads = true;
// Editing needs an account, which an administrator creates.
$wgGroupPermissions['*']['edit'] = false;
$wgGroupPermissions['*']['createaccount'] = false;

$wgEnableEmail = true;
$wgPasswordSender = $wgEmergencyContact = getenv('MAIL_FROM');
// Links in mail must not lead to an address that a client has chosen.
$wgCanonicalServer = getenv('SITE_URL');

// No calls to other sites.
$wgPingback = false;
$wgUseInstantCommons = false;

// Memory is not replicated, so every cache is in the database or in a state directory.
$wgMainCacheType = CACHE_NONE;
$wgCacheDirectory = '/var/cache/mediawiki';
