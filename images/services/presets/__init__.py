"""One module for each web preset. `images.services.web_presets` selects among them."""
