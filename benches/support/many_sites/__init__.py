"""Changes among 5,000 sites: weir beside its peers, and weir alone at a high rate."""
