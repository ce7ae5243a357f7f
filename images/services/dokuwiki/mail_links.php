<?php
// Makes the links in mail start with the site's URL.  DokuWiki uses the address that the client has sent, so a client
// could have another user's link for a password reset point to its own server.

class action_plugin_maillinks extends DokuWiki_Action_Plugin
{
    public function register(Doku_Event_Handler $controller)
    {
        $controller->register_hook('MAIL_MESSAGE_SEND', 'BEFORE', $this, 'rewrite');
    }

    public function rewrite(Doku_Event $event)
    {
        $event->data['body'] = str_replace(DOKU_URL, getenv('SITE_URL') . '/', $event->data['body']);
    }
}
